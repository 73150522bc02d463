// Browses a queue's messages without receiving them.

import { firstFilledPage, queues, usePoll } from "../api.js";
import { badge, Card, Choice, Empty, Facts, Loaded, Pager, Table } from "../components.js";
import { ago, bytes, duration, shorten } from "../format.js";
import { html, useState } from "../preact.js";

export const PAGE = { limit: 25, body_bytes_max: 16384 };
const STATES = { ready: "Ready", leased: "In flight", delayed: "Delayed", behind: "Behind a key" };

function bodyText({ body, body_base64, body_preview }, indent) {
  return body_preview ?? body_base64 ?? JSON.stringify(body ?? null, null, indent);
}

function details(message) {
  const { body_size: size, body_base64 } = message;
  const facts = [
    ["Reason", message.reason],
    ["Attempts", message.tries],
    ["Sent", ago(message.age_ms)],
    ["Due in", message.due_ms && duration(message.due_ms)],
    ["Key", message.key],
    ["Priority", message.priority],
    ...Object.entries(message.headers ?? {}).map(([name, value]) => [`Header ${name}`, value]),
    ["Body", size ? `The beginning of ${bytes(size)}` : body_base64 && "Binary, shown in Base64"],
  ];
  return html`<${Facts} items=${facts} /><pre>${bodyText(message, 2)}</pre>`;
}

/**
 * A table of messages whose rows expand to show all of a message. An open row stays on the page
 * after its message has been consumed, so that the user can finish reading it.
 */
export function MessageTable({ items, before = [], after, empty }) {
  const [open, setOpen] = useState(null);
  const isOpen = ({ id }) => id === open?.id;
  const rows = open && !items.some(isOpen) ? [{ ...open, gone: true }, ...items] : items;
  const toggle = (message) =>
    html`<button type="button" class="expand" aria-expanded=${isOpen(message)}
      onClick=${() => setOpen(isOpen(message) ? null : message)}>${message.id}</button>`;
  const body = (message) => html`<code class="preview">${shorten(bodyText(message), 70)}</code>`;
  const columns = [...before, ["Message", toggle], ["Body", body, "wide"], ...after];
  return html`<${Table} columns=${columns} rows=${rows} rowKey=${({ id }) => id} empty=${empty}
    detail=${(message) => isOpen(message) && details(message)} />`;
}

export function Messages({ queue: { route }, parameters: { state, cursor } }) {
  const query = { state, cursor, ...PAGE };
  const load = (from) => queues.get(`${route}/messages`, { ...query, cursor: from });
  const poll = usePoll(() => firstFilledPage(load, cursor), [query]);
  const columns = [
    ["State", (one) => (one.gone ? badge("Gone") : badge(STATES[one.state], "info"))],
    ["Attempts", ({ tries }) => tries, "number wide"],
    ["Sent", ({ age_ms }) => ago(age_ms), "number"],
  ];
  const filter = html`<${Choice} label="State" parameter="state" value=${state}
    options=${[[null, "All"], ...Object.entries(STATES)]} />`;
  const page = ({ items, next }) => html`
    <${MessageTable} items=${items} after=${columns} empty=${html`<${Empty} title="No messages" />`} />
    <${Pager} cursor=${cursor} next=${next} />`;
  return html`<${Card} title="Messages" note="Oldest first. Viewing does not consume them." actions=${filter}>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}
