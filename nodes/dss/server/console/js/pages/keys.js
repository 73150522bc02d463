// The keys of a queue: the busiest ones, those with their own settings, and the controls for one.

import { Action } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { Card, Empty, Facts, Loaded, muted, Table } from "../components.js";
import { duration, number, plural, shorten, withoutOverrides } from "../format.js";
import { html } from "../preact.js";
import { loadPreview } from "../preview.js";
import { link } from "../router.js";
import { edited } from "../settings.js";
import { causeOf, limitFields, limitsFrom, limitText } from "./limits.js";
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
    <${Loaded} poll=${overrides} title="The paused and limited keys could not be read" isQuiet>${own}<//>`;
}

const keyRoute = (queue) => path`queues/${queue}/key`;
const keyText = (key) => `key ${shorten(key, 60)}`;

export function PauseKey({ queue, name: key, isPaused }) {
  async function run(_, { queues }) {
    await queues.patch(keyRoute(queue), { key, paused: !isPaused });
    return `${isPaused ? "Resumed" : "Paused"} ${keyText(key)}`;
  }
  return html`<${Action} label=${isPaused ? "Resume key" : "Pause key"} scope=${["queue.manage", queue]} run=${run} />`;
}

export function LimitKey({ queue, name: key }) {
  async function load() {
    const { items } = await queues.get(path`queues/${queue}/overrides`);
    const shown = items.find((one) => one.key === key) ?? {};
    return { fields: limitFields(shown), data: shown };
  }
  async function run(values, { queues, data: shown }) {
    await queues.patch(keyRoute(queue), { key, ...edited(limitsFrom(values), shown) });
    return `Set the limits of ${keyText(key)}`;
  }
  const confirm = {
    title: `Limit ${keyText(key)}`,
    text: "With an empty field, the queue's limit per key applies.",
    load,
  };
  return html`<${Action} label="Limit key" scope=${["queue.manage", queue]} confirm=${confirm} run=${run} />`;
}

function KeyActions({ queue: { name, settings }, stats }) {
  const { key } = stats;
  async function purge(_, { queues, data: { cutoff } }) {
    const { count } = await queues.post(`${keyRoute(name)}/purge`, { key, cutoff });
    return `Deleted ${plural(count, "message")}`;
  }
  const confirm = {
    title: `Purge ${keyText(key)}?`,
    load: () => loadPreview(name, "purge", { key }),
  };
  const controls = html`
    <${PauseKey} queue=${name} name=${key} isPaused=${stats.paused || stats.pause_left_ms > 0} />
    <${LimitKey} queue=${name} name=${key} />`;
  return html`${settings.fair && controls}
    <${Action} label="Purge key" scope=${["queue.manage", name]} tone="danger" confirm=${confirm} run=${purge} />`;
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
