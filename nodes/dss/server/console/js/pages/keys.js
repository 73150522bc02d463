// The keys of a queue: the busiest ones, those with their own settings, and the controls for one.

import { Action, field } from "../actions.js";
import { queues, usePoll } from "../api.js";
import { Card, Empty, Facts, Loaded, muted, Table } from "../components.js";
import { duration, number, plural, shorten, withoutOverrides } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";
import { causeOf, limitText } from "./limits.js";
import { waitingCount } from "./queues.js";

/** Counting a key's messages can scan the whole queue. */
const KEY_POLL_MS = 10000;

const keyLink = (name, key) =>
  html`<a href=${link("queues", name, { tab: "messages", key })}><code>${withoutOverrides(key)}</code></a>`;

function settingsOf({ paused, pause_left_ms: leftMs, max_in_flight, rate }) {
  const pause = paused ? "Paused" : leftMs && `Paused for ${duration(leftMs)}`;
  return [pause, limitText(max_in_flight), limitText(rate)].filter(Boolean).join("; ");
}

export function Keys({ name, route }) {
  const poll = usePoll(() => queues.get(`${route}/keys`), [route]);
  const overrides = usePoll(() => queues.get(`${route}/overrides`), [route]);
  const key = ["Key", (one) => (one.key == null ? muted("No key") : keyLink(name, one.key))];
  const columns = [
    key,
    ["Throttled by", (one) => causeOf(one) ?? muted("–"), "wide"],
    ["Waiting", ({ ready }) => number(ready), "number"],
    ["Running", ({ leased }) => number(leased), "number"],
  ];
  const empty = html`<${Empty} title="No key has messages that are ready or running" />`;
  const table = ({ items }) => html`<${Table} columns=${columns} rows=${items} empty=${empty} />`;
  const note = poll.data?.total > 0 && `${poll.data.items.length} of ${number(poll.data.total)}`;
  const own = ({ items }) =>
    items.length > 0 &&
    html`<${Card} title="Paused and limited keys">
    <${Table} columns=${[key, ["Own settings", settingsOf]]} rows=${items} />
  <//>`;
  return html`<${Card} title="Busiest keys" note=${note}><${Loaded} poll=${poll}>${table}<//><//>
    <${Loaded} poll=${overrides} title="The paused and limited keys could not be read." isQuiet>${own}<//>`;
}

function KeyActions({ queue: { name, route, settings }, stats }) {
  const { key, max_in_flight, rate } = stats;
  const [what, scope] = [`key ${shorten(key, 60)}`, ["queue.manage", name]];
  const isPaused = stats.paused || stats.pause_left_ms > 0;
  async function change(fields, done) {
    await queues.patch(`${route}/key`, { key, ...fields });
    return `${done} ${what}`;
  }
  const toggle = () => change({ paused: !isPaused }, isPaused ? "Resumed" : "Paused");
  function limit({ concurrency, count, seconds, burst }) {
    const per = { per_ms: Math.round(1000 * seconds), ...(burst && { burst: Number(burst) }) };
    const own = count ? { count: Number(count), ...per } : null;
    return change({ max_in_flight: Number(concurrency) || null, rate: own }, "Set the limits of");
  }
  const purge = async () =>
    `Deleted ${plural((await queues.post(`${route}/key/purge`, { key })).count, "message")}`;
  const input = (label, id, value, more) =>
    field(label, id, { type: "number", min: 1, defaultValue: value ?? "", ...more });
  const limitDialog = {
    title: `Limit ${what}`,
    text: "With an empty field, the queue's limit per key applies.",
    fields: [
      input("Messages in flight", "concurrency", max_in_flight),
      input("Messages per period", "count", rate?.count),
      input("Period in seconds", "seconds", (rate?.per_ms ?? 1000) / 1000, {
        min: 0.001,
        step: "any",
        required: true,
      }),
      input("Burst", "burst", rate?.burst),
    ],
  };
  const waiting = plural(waitingCount(stats), "message");
  const purgeDialog = {
    title: `Purge ${what}?`,
    text: `This permanently deletes its waiting messages (now ${waiting}), without notifying callers.`,
  };
  const controls = html`
    <${Action} label=${isPaused ? "Resume key" : "Pause key"} scope=${scope} run=${toggle} />
    <${Action} label="Limit key" scope=${scope} confirm=${limitDialog} run=${limit} />`;
  return html`${settings.fair && controls}
    <${Action} label="Purge key" scope=${scope} tone="danger" confirm=${purgeDialog} run=${purge} />`;
}

/** The counts, settings and controls of one key. */
export function KeyCard({ queue, name: key }) {
  const poll = usePoll(
    () => queues.get(`${queue.route}/key`, { key }),
    [queue.route, key],
    KEY_POLL_MS,
  );
  const facts = (stats) => [
    ["Waiting", number(waitingCount(stats))],
    ["Of these delayed", number(stats.delayed)],
    ["Running", number(stats.leased)],
    ["Dead letters", number(stats.dead)],
    ["Own settings", settingsOf(stats) || null],
  ];
  const actions = poll.data && html`<${KeyActions} queue=${queue} stats=${poll.data} />`;
  return html`<${Card} title="Key" note=${withoutOverrides(key)} actions=${actions}>
    <${Loaded} poll=${poll}>${(stats) => html`<${Facts} items=${facts(stats)} />`}<//>
  <//>`;
}
