// Formats numbers, sizes and times for display. A missing value becomes a dash.

const orDash = (format) => (value) => (value == null ? "–" : format(value));
const significant = (value) => Number(value.toPrecision(value < 10 ? 2 : 3));
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const number = orDash((value) => value.toLocaleString("en"));
export const compact = orDash((value) => COMPACT.format(significant(value)));
export const rate = orDash((value) => `${compact(value)}/s`);
export const percent = orDash((share) => `${significant(share * 100)}%`);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const clock = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");
export const dateTime = (unixMs) =>
  new Date(unixMs).toLocaleString("en-GB", { timeZoneName: "short" });
export const list = (names) => new Intl.ListFormat("en").format(names);
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);

/** Returns a client's name with its `host:pid`, unless that is unknown or part of the name. */
export const clientName = (name, process) =>
  process && !name.includes(process) ? `${name} on ${process}` : name;

export function sentence(text) {
  return /[.!?]$/.test(text) ? text : `${text}.`;
}

export const bytes = orDash((count) => {
  const power = Math.min(4, Math.floor(Math.log2(count || 1) / 10));
  return `${significant(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});

export const duration = orDash((ms) => {
  if (ms < 1000) return `${significant(ms)} ms`;
  if (ms < 10000) return `${significant(ms / 1000)} s`;
  const seconds = Math.floor(ms / 1000);
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(seconds / unit));
  const pair = (major, minor, unit) => (minor ? `${major} ${minor} ${unit}` : major);
  if (!minutes) return `${seconds} s`;
  if (!hours) return pair(`${minutes} min`, seconds % 60, "s");
  return days ? pair(`${days} d`, hours % 24, "h") : pair(`${hours} h`, minutes % 60, "min");
});

export const ago = orDash((ms) => (ms < 1000 ? "just now" : `${duration(ms)} ago`));

/** Escapes the characters that would reverse the direction of the text that follows them. */
export const withoutOverrides = (text) =>
  text?.replace(/[\u202a-\u202e\u2066-\u2069]/g, (mark) => `\\u${mark.charCodeAt(0).toString(16)}`);

export function shorten(whole, length) {
  const text = withoutOverrides(whole);
  const characters = [...text];
  return characters.length > length ? `${characters.slice(0, length - 1).join("")}…` : text;
}

/** Keeps both ends of a long text, because ids and arguments often differ only at the end. */
export function shortenMiddle(whole, length) {
  const characters = [...withoutOverrides(whole)];
  const half = Math.floor((length - 1) / 2);
  if (characters.length > length) characters.splice(half, characters.length - 2 * half, "…");
  return characters.join("");
}
