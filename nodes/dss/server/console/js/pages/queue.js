// One queue: its counts, actions, consumers and settings. Other modules list its messages.

import { Action, field } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { Chart } from "../chart.js";
import { HISTORY_MS, useScope } from "../cluster.js";
import {
  badge,
  Card,
  client,
  code,
  Empty,
  Facts,
  Header,
  Loaded,
  MissingNodes,
  muted,
  nameLink,
  ReadProblem,
  Stats,
  Table,
  Tabs,
} from "../components.js";
import { ago, bytes, compact, duration, number, plural, rate, sum } from "../format.js";
import { html } from "../preact.js";
import { loadPreview } from "../preview.js";
import { link } from "../router.js";
import { ChangeSettings, PauseQueue, ResumeQueue } from "../settings.js";
import { DeadLetters } from "./dead_letters.js";
import { History, HistorySettings, historyText } from "./history.js";
import { Keys } from "./keys.js";
import { ChangeLimits, isLimited, Limits, limitBadges } from "./limits.js";
import { Messages } from "./messages.js";
import { waitingCount, withRates } from "./queues.js";
import { Workers } from "./workers.js";

const TABS = new Map([
  ["messages", Messages],
  ["workers", Workers],
  ["dead", DeadLetters],
  ["history", History],
]);
/** After a longer pause, such as in a hidden tab, the charts are reloaded from the nodes. */
const GAP_MS = 20000;
const CONSUMERS = [
  ["Client", ({ name, process }) => client(name || muted("unnamed"), process)],
  ["Address", ({ address }) => address, "wide"],
  ["Through", ({ node, protocol }) => `${node} (${protocol})`, "wide"],
  ["State", consumerState],
  ["Received", ({ received }) => number(received), "number"],
  ["Last active", ({ idle_ms }) => ago(idle_ms), "number wide"],
];

const NO_QUORUM = html`<p class="notice bad" role="alert">
  The queue has no quorum, so sends and receives can fail, and these counts may be out of date.
  Restart the queue nodes that <a href=${link("overview")}>the overview</a> lists as unreachable.
</p>`;

function consumerState({ working, waiting }) {
  if (working ?? !waiting) return badge("Working", "good");
  return badge(waiting ? "Waiting" : "Idle");
}

/** Returns the samples that the nodes have kept. */
async function loadHistory(route) {
  const { samples } = await queues.get(`${route}/history`);
  const [now, history] = [Date.now(), []];
  // A sample from just before the first live one would give a meaningless rate.
  for (const one of samples.filter(({ ago_ms }) => ago_ms >= 1000)) {
    history.push(withRates(one, history.at(-1), now - one.ago_ms));
  }
  return history;
}

/** Counts the letters in the "Dead letters" tab. With a dead-letter queue, they are stored there. */
async function countDead(name, { dead_letter_queue: target }, stats, allows) {
  if (!target || stats.dead) return stats.dead + (stats.dead_from_others ?? 0);
  if (!allows("queue.peek", target)) return null;
  return queues.get(path`queues/${target}/dead/reasons`, { source: name, limit: 1 }).then(
    ({ items, other }) => sum(items, (group) => group.count) + other,
    (error) => (error.status === 404 ? 0 : null),
  );
}

export function Queue({ name, parameters }) {
  const route = path`queues/${name}`;
  const allows = useScope();
  async function load(previous) {
    const isRecent = previous?.stats.at > Date.now() - GAP_MS;
    let earlier = isRecent ? previous.history : [];
    let historyError;
    try {
      if (!isRecent || previous.historyError) earlier = await loadHistory(route);
    } catch (error) {
      historyError = error; // The page also works without the earlier samples.
    }
    const parts = ["", "/stats", "/consumers"].map((part) => queues.get(route + part));
    const [settings, counts, consumers] = await Promise.all(parts);
    const stats = withRates(counts, earlier.at(-1));
    const history = [...earlier, stats].filter((one) => one.at > stats.at - HISTORY_MS);
    const dead = await countDead(name, settings, stats, allows);
    return { name, route, settings, stats, consumers, history, historyError, dead };
  }
  const poll = usePoll(load, [name]);
  const settings = poll.data?.settings;
  const leaderless = poll.data?.stats.leaderless_partitions > 0;
  const pauseMs = poll.data?.stats.pause_left_ms;
  const badges = [
    leaderless && badge("No quorum", "bad"),
    settings?.paused && badge("Paused", "warn"),
    pauseMs > 0 && badge(`Paused for ${duration(pauseMs)}`, "warn"),
    settings?.ordered && badge("Ordered"),
    settings && limitBadges(settings),
  ];
  const page = (queue) => {
    const Tab = TABS.get(parameters.tab) ?? Summary;
    const tabs = [
      [null, "Summary"],
      ["messages", "Messages"],
      ["workers", "Workers"],
      ["dead", "Dead letters", queue.dead],
      ["history", "History"],
    ];
    return html`
      ${leaderless && NO_QUORUM}
      <${Stats} items=${figures(queue)} />
      <${Tabs} section="queues" name=${name} value=${parameters.tab} tabs=${tabs} />
      <${Tab} queue=${queue} parameters=${parameters} />`;
  };
  return html`
    <${Header} title=${name} parent=${["queues", "Queues"]} badges=${badges}>
      ${poll.data && html`<${Actions} ...${poll.data} />`}
    <//>
    <${Loaded} poll=${poll}>${page}<//>`;
}

function figures({ stats, consumers, settings: { dead_letter_queue: target }, dead }) {
  const whereDead =
    target && !stats.dead
      ? `in ${target}`
      : stats.dead_from_others > 0 && `${number(stats.dead_from_others)} from other queues`;
  const reasons = [
    stats.delayed > 0 && `${number(stats.delayed)} delayed`,
    stats.throttled > 0 && `${number(stats.throttled)} throttled`,
    stats.behind > 0 && `${number(stats.behind)} behind a key`,
  ];
  return [
    ["Waiting", number(waitingCount(stats)), reasons.filter(Boolean).join(", ")],
    [
      "Running",
      number(stats.leased),
      `${stats.leased ? "or prefetched; " : ""}${plural(consumers.total, "consumer")}`,
    ],
    [
      "Dead letters",
      number(dead),
      dead === null ? `${target} could not be read` : whereDead,
      dead ? "bad" : "",
    ],
    ["Oldest message", duration(stats.oldest_age_ms), `${bytes(stats.bytes)} stored`],
  ];
}

function Actions({ name, route, settings, stats }) {
  const paused = settings.paused || stats.pause_left_ms > 0;
  async function send({ body }, { id, queues }) {
    JSON.parse(body); // The text itself is sent, so that large numbers keep their digits.
    const sent = await queues.post(`${route}/messages`, `{"body":${body},"dedup_id":"${id}"}`);
    return sent.duplicate
      ? `Sent nothing new, because your first attempt was stored as message ${sent.id}`
      : `Sent message ${sent.id}`;
  }
  async function purge(_, { queues, data: { cutoff } }) {
    const { count } = await queues.post(`${route}/purge`, { cutoff });
    return `Deleted ${plural(count, "message")}`;
  }
  const sendDialog = {
    title: `Send a message to ${name}`,
    fields: field("Body, as JSON", "body", {
      rows: 8,
      required: true,
      placeholder: '{"order": 17}',
    }),
  };
  const purgeDialog = { title: `Purge ${name}?`, load: () => loadPreview(name, "purge") };
  const deleteDialog = { title: `Delete ${name}?`, load: () => loadPreview(name, "delete") };
  async function remove(_, { queues }) {
    await queues.delete(route);
    window.location.hash = link("queues");
    return `Deleted ${name}`;
  }
  const manage = ["queue.manage", name];
  return html`
    <${Action} label="Send" scope=${["queue.send", name]} confirm=${sendDialog} run=${send} />
    <${paused ? ResumeQueue : PauseQueue} queue=${name} />
    <${Action} label="Purge" scope=${manage} tone="danger" confirm=${purgeDialog} run=${purge} />
    <${Action} label="Delete queue" scope=${manage} tone="danger" confirm=${deleteDialog} run=${remove} />`;
}

function Summary({ queue: { name, route, settings, stats, consumers, history, historyError } }) {
  const allows = useScope();
  // A node does not notice that a lease has ended before its timeout, as after a deletion.
  const rows = consumers.items.map((one) => (stats.leased ? one : { ...one, working: false }));
  const chart = (title, format, fields) => {
    const series = Object.entries(fields).map(([label, name]) => ({
      label,
      values: history.map((one) => one[name] ?? null),
    }));
    return html`<${Card} title=${title} note="Up to the last 15 minutes">
      <${Chart} label=${title} times=${history.map((one) => one.at)} series=${series} format=${format} />
    <//>`;
  };
  const noConsumer = html`<${Empty} title="No consumer is connected">
    Messages wait until a ${code("Worker")} or ${code("queue.consume()")} receives them.
  <//>`;
  const missing = consumers.missing_nodes;
  const target = settings.dead_letter_queue;
  const facts = [
    ["Managed by", settings.managed?.by],
    ["Visibility timeout", duration(settings.visibility_ms)],
    ["Delivery attempts", settings.max_deliveries],
    ["Maximum length", number(settings.max_length)],
    ["Maximum size", settings.max_bytes && bytes(settings.max_bytes)],
    ["Deduplication window", duration(settings.dedup_window_ms)],
    ["Partitions", settings.partitions ?? "all"],
    ["Dead-letter queue", target && nameLink("queues", target)],
    ["History", historyText(settings)],
    ["Expires when unused for", settings.expires_ms && duration(settings.expires_ms)],
  ];
  const fairText =
    "Its keys then share the workers equally, also for the waiting messages, and each key can be paused or limited.";
  const settingsActions = html`
    <${HistorySettings} queue=${{ name, settings }} />
    ${!isLimited(settings) && html`<${ChangeLimits} queue=${name} label="Set limits" />`}
    ${
      !settings.fair &&
      html`<${ChangeSettings} queue=${name} label="Make fair" title="Make ${name} fair?"
        names=${() => ["fair"]} dialog=${() => ({ text: fairText })} changes=${() => ({ fair: true })}
        done=${() => `${name} is fair now`} />`
    }`;
  return html`
    <${ReadProblem} poll=${{ error: historyError }} title="The charts' earlier samples could not be read" />
    <div class="columns">
      ${chart("Depth", compact, { ready: "ready", delayed: "delayed", running: "leased", dead: "dead" })}
      ${chart("Rates", rate, { sent: "sentRate", acked: "ackRate" })}
    </div>
    <${Limits} settings=${settings} stats=${stats} />
    ${settings.fair && allows("queue.peek", name) && html`<${Keys} name=${name} route=${route} />`}
    <${Card} title="Consumers">
      <${MissingNodes} ids=${missing} />
      <${Table} columns=${CONSUMERS} rows=${rows} empty=${!missing.length && noConsumer} />
    <//>
    <${Card} title="Settings" actions=${settingsActions}><${Facts} items=${facts} /><//>`;
}
