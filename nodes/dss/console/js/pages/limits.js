// A queue's limits and busiest keys.

import { queues, usePoll } from "../api.js";
import { badge, Card, Empty, Facts, Loaded, muted, Table } from "../components.js";
import { duration, number, plural, withoutOverrides } from "../format.js";
import { html } from "../preact.js";

const LIMITS = {
  max_in_flight: "Concurrency limit",
  rate: "Rate limit",
  key_max_in_flight: "Concurrency limit per key",
  key_rate: "Rate limit per key",
};
const CAUSES = { ...LIMITS, partition: "Moved in before the limits: remove them to deliver it" };
const causeOf = ({ throttled_by: limit }) => CAUSES[limit] ?? limit;
const KEYS = [
  [
    "Key",
    ({ key }) => (key == null ? muted("No key") : html`<code>${withoutOverrides(key)}</code>`),
  ],
  ["Throttled by", (one) => causeOf(one) ?? muted("–"), "wide"],
  ["Ready", ({ ready }) => number(ready), "number"],
  ["In flight", ({ leased }) => number(leased), "number"],
];

const isLimited = (settings) => Object.keys(LIMITS).some((name) => settings[name]);
export const limitBadges = (settings) => [
  settings.fair && badge("Fair"),
  isLimited(settings) && badge("Limited"),
];

function limitText(limit) {
  if (!limit?.count) return limit && `${number(limit)} in flight`;
  const burst = limit.burst ? `, in bursts of up to ${number(limit.burst)}` : "";
  return `${number(limit.count)} per ${duration(limit.per_ms).replace(/^1 (\w+)$/, "$1")}${burst}`;
}

export function Limits({ settings, stats }) {
  const facts = Object.entries(LIMITS).map(([name, label]) => [label, limitText(settings[name])]);
  const note = `They hold back ${settings.key_rate ? "about " : ""}${plural(stats.throttled, "message")}`;
  const card = html`<${Card} title="Limits" note=${note}><${Facts} items=${facts} /><//>`;
  return isLimited(settings) && card;
}

export function BusiestKeys({ route }) {
  const poll = usePoll(() => queues.get(`${route}/keys`), [route]);
  const empty = html`<${Empty} title="No key has ready messages or any in flight" />`;
  const table = ({ items }) => html`<${Table} columns=${KEYS} rows=${items} empty=${empty} />`;
  const note = poll.data?.total > 0 && `${poll.data.items.length} of ${number(poll.data.total)}`;
  return html`<${Card} title="Busiest keys" note=${note}><${Loaded} poll=${poll}>${table}<//><//>`;
}
