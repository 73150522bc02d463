// A queue's limits.

import { badge, Card, Facts } from "../components.js";
import { duration, number, plural } from "../format.js";
import { html } from "../preact.js";

const LIMITS = {
  max_in_flight: "Concurrency limit",
  rate: "Rate limit",
  key_max_in_flight: "Concurrency limit per key",
  key_rate: "Rate limit per key",
};
const CAUSES = {
  ...LIMITS,
  timed_pause: "Timed pause of the queue",
  key_paused: "Pause",
  key_timed_pause: "Timed pause",
  indexing: "The queue is becoming fair",
  partition: "Moved in before the limits: remove them to deliver it",
};
export const causeOf = ({ throttled_by: limit }) => CAUSES[limit] ?? limit;

const isLimited = (settings) => Object.keys(LIMITS).some((name) => settings[name]);
export const limitBadges = (settings) => [
  settings.fair && badge("Fair"),
  isLimited(settings) && badge("Limited"),
];

export function limitText(limit) {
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
