// One queue: its counts, actions, consumers and settings. Other modules list its messages.

import { Action, field } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { Chart } from "../chart.js";
import { HISTORY_MS } from "../cluster.js";
import {
  badge,
  Card,
  code,
  Empty,
  Facts,
  Header,
  Loaded,
  muted,
  nameLink,
  Stats,
  Table,
  Tabs,
} from "../components.js";
import { ago, bytes, compact, duration, number, plural, rate } from "../format.js";
import { html } from "../preact.js";
import { DeadLetters } from "./dead_letters.js";
import { Messages } from "./messages.js";
import { withRates } from "./queues.js";

const TABS = new Map([
  ["messages", Messages],
  ["dead", DeadLetters],
]);
const CONSUMERS = [
  ["Client", ({ name }) => name || muted("unnamed")],
  ["Address", ({ address }) => address, "wide"],
  ["Through", ({ node, protocol }) => `${node} (${protocol})`, "wide"],
  ["State", ({ waiting }) => (waiting ? badge("Waiting") : badge("Working", "good"))],
  ["Received", ({ received }) => number(received), "number"],
  ["Last active", ({ idle_ms }) => ago(idle_ms), "number wide"],
];

export function Queue({ name, parameters }) {
  const route = path`queues/${name}`;
  async function load(previous) {
    const parts = ["", "/stats", "/consumers"].map((part) => queues.get(route + part));
    const [settings, counts, consumers] = await Promise.all(parts);
    const stats = withRates(counts, previous?.stats);
    const history = [...(previous?.history ?? []), stats].filter(
      (one) => one.at > stats.at - HISTORY_MS,
    );
    return { name, route, settings, stats, consumers, history };
  }
  const poll = usePoll(load, [name]);
  const settings = poll.data?.settings;
  const badges = [
    settings?.paused && badge("Paused", "warn"),
    settings?.ordered && badge("Ordered"),
  ];
  const page = (queue) => {
    const Tab = TABS.get(parameters.tab) ?? Summary;
    const tabs = [
      [null, "Summary"],
      ["messages", "Messages"],
      ["dead", "Dead letters", queue.stats.dead],
    ];
    return html`
      <${Stats} items=${figures(queue)} />
      <${Tabs} section="queues" name=${name} value=${parameters.tab} tabs=${tabs} />
      <${Tab} queue=${queue} parameters=${parameters} />`;
  };
  return html`
    <${Header} title=${name} parent=${["queues", "Queues"]} badges=${badges}>
      ${poll.data && !poll.error && html`<${Actions} ...${poll.data} />`}
    <//>
    <${Loaded} poll=${poll}>${page}<//>`;
}

function figures({ stats, consumers }) {
  return [
    ["Ready", number(stats.ready), stats.behind > 0 && `${number(stats.behind)} more behind a key`],
    ["In flight", number(stats.leased), plural(consumers.total, "consumer")],
    ["Delayed", number(stats.delayed)],
    ["Dead letters", number(stats.dead), null, stats.dead ? "bad" : ""],
    ["Oldest message", duration(stats.oldest_age_ms), `${bytes(stats.bytes)} stored`],
  ];
}

function Actions({ name, route, settings: { paused }, stats }) {
  async function send({ body }) {
    JSON.parse(body); // The text itself is sent, so that large numbers keep their digits.
    return `Sent message ${(await queues.post(`${route}/messages`, `{"body":${body}}`)).id}`;
  }
  async function toggle() {
    await queues.patch(route, { paused: !paused });
    return `${paused ? "Resumed" : "Paused"} ${name}`;
  }
  const purge = async () =>
    `Deleted ${plural((await queues.post(`${route}/purge`)).count, "message")}`;
  const sendDialog = {
    title: `Send a message to ${name}`,
    fields: field("Body, as JSON", "body", {
      rows: 8,
      required: true,
      placeholder: '{"order": 17}',
    }),
  };
  const pauseDialog = {
    title: `Pause ${name}?`,
    text: "Consumers get no messages until you resume the queue. Producers can still send.",
  };
  const waiting = plural(stats.ready + stats.delayed + stats.behind, "message");
  const purgeDialog = {
    title: `Purge ${name}?`,
    text: `This permanently deletes all waiting and delayed messages (now ${waiting}). Messages in flight and dead letters stay.`,
  };
  const manage = ["queue.manage", name];
  return html`
    <${Action} label="Send" scope=${["queue.send", name]} confirm=${sendDialog} run=${send} />
    <${Action} label=${paused ? "Resume" : "Pause"} scope=${manage}
      confirm=${!paused && pauseDialog} run=${toggle} />
    <${Action} label="Purge" scope=${manage} tone="danger" confirm=${purgeDialog} run=${purge} />`;
}

function Summary({ queue: { settings, consumers, history } }) {
  const chart = (title, format, fields) => {
    const series = Object.entries(fields).map(([label, name]) => ({
      label,
      values: history.map((one) => one[name] ?? null),
    }));
    return html`<${Card} title=${title} note="Since this page was opened">
      <${Chart} label=${title} times=${history.map((one) => one.at)} series=${series} format=${format} />
    <//>`;
  };
  const noConsumer = html`<${Empty} title="No consumer is connected">
    Messages wait until a ${code("Worker")} or ${code("queue.consume()")} receives them.
  <//>`;
  const target = settings.dead_letter_queue;
  const facts = [
    ["Visibility timeout", duration(settings.visibility_ms)],
    ["Delivery attempts", settings.max_deliveries],
    ["Maximum length", number(settings.max_length)],
    ["Maximum size", settings.max_bytes && bytes(settings.max_bytes)],
    ["Deduplication window", duration(settings.dedup_window_ms)],
    ["Partitions", settings.partitions ?? "all"],
    ["Dead-letter queue", target && nameLink("queues", target)],
    ["Expires when unused for", settings.expires_ms && duration(settings.expires_ms)],
  ];
  return html`
    <div class="columns">
      ${chart("Depth", compact, { ready: "ready", "in flight": "leased", dead: "dead" })}
      ${chart("Rates", rate, { sent: "sentRate", acked: "ackRate" })}
    </div>
    <${Card} title="Consumers"><${Table} columns=${CONSUMERS} rows=${consumers.items} empty=${noConsumer} /><//>
    <${Card} title="Settings"><${Facts} items=${facts} /><//>`;
}
