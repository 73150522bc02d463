// A queue's limits, and the dialog that changes them.

import { field } from "../actions.js";
import { badge, Card, Facts } from "../components.js";
import { duration, number, plural } from "../format.js";
import { html } from "../preact.js";
import { ChangeSettings } from "../settings.js";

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

export const isLimited = (settings) => Object.keys(LIMITS).some((name) => settings[name]);
export const limitBadges = (settings) => [
  settings.fair && badge("Fair"),
  isLimited(settings) && badge("Limited"),
];

export function limitText(limit) {
  if (!limit?.count) return limit && `${number(limit)} in flight`;
  const burst = limit.burst ? `, in bursts of up to ${number(limit.burst)}` : "";
  return `${number(limit.count)} per ${duration(limit.per_ms).replace(/^1 (\w+)$/, "$1")}${burst}`;
}

const numberField = (label, name, value, more) =>
  field(label, name, { type: "number", min: 1, defaultValue: value ?? "", ...more });

/** The fields for `max_in_flight` and `rate`, or for these settings with a `prefix`. */
export function limitFields(settings, prefix = "", isOwned = () => false) {
  const rate = settings[`${prefix}rate`];
  const perKey = prefix && ", per key";
  const disabled = isOwned(`${prefix}rate`);
  const inFlight = `${prefix}max_in_flight`;
  const period = { min: 0.001, step: "any", required: true, disabled };
  return html`
    ${numberField(`Messages in flight${perKey}`, inFlight, settings[inFlight], { disabled: isOwned(inFlight) })}
    <div class="field-row">
      ${numberField(`Messages per period${perKey}`, `${prefix}count`, rate?.count, { disabled })}
      ${numberField("Period in seconds", `${prefix}seconds`, (rate?.per_ms ?? 1000) / 1000, period)}
      ${numberField("Burst", `${prefix}burst`, rate?.burst, { disabled })}
    </div>`;
}

/** Returns the settings for the values of `limitFields`. */
export function limitsFrom(values, prefix = "") {
  const value = (name) => Number(values[prefix + name]) || undefined;
  const rate = value("count") && {
    count: value("count"),
    per_ms: Math.round(1000 * value("seconds")),
    burst: value("burst"),
  };
  return {
    [`${prefix}max_in_flight`]: value("max_in_flight") ?? null,
    [`${prefix}rate`]: rate ?? null,
  };
}

export function ChangeLimits({ queue, label = "Change limits" }) {
  const prefixes = ({ fair }) => (fair ? ["", "key_"] : [""]);
  const names = (settings) =>
    prefixes(settings).flatMap((one) => [`${one}max_in_flight`, `${one}rate`]);
  const dialog = (settings, isOwned) => ({
    text: "An empty field means no limit. If your code declares a limit, change it there too, or its next start restores it.",
    fields: prefixes(settings).map((prefix) => limitFields(settings, prefix, isOwned)),
  });
  const changes = (values, settings) =>
    Object.assign(...prefixes(settings).map((prefix) => limitsFrom(values, prefix)));
  return html`<${ChangeSettings} queue=${queue} label=${label} title="Limits of ${queue}" names=${names}
    dialog=${dialog} changes=${changes} done=${() => `Set the limits of ${queue}`} />`;
}

export function Limits({ settings, stats }) {
  const facts = Object.entries(LIMITS).map(([name, label]) => [label, limitText(settings[name])]);
  const note = `They hold back ${settings.key_rate ? "about " : ""}${plural(stats.throttled, "message")}`;
  const change = html`<${ChangeLimits} queue=${settings.name} />`;
  const card = html`<${Card} title="Limits" note=${note} actions=${change}><${Facts} items=${facts} /><//>`;
  return isLimited(settings) && card;
}
