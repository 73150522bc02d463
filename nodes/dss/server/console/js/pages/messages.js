// Browses and searches a queue's messages without receiving them.

import { Action } from "../actions.js";
import { firstFilledPage, POLL_MS, queues, usePoll } from "../api.js";
import { badge, Card, Choice, Empty, Facts, Loaded, Pager, Search, Table } from "../components.js";
import { ago, bytes, duration, shorten, withoutOverrides } from "../format.js";
import { html, useState } from "../preact.js";
import { KeyCard } from "./keys.js";
import { Cancel, taskFacts, taskLines } from "./tasks.js";
import { interruptAction } from "./workers.js";

const PAGE = { limit: 25, body_bytes_max: 16384 };
/** Each request of a search reads thousands of messages, so a search is repeated less often. */
const SEARCH_POLL_MS = 30000;
const SEARCH_REQUESTS_MAX = 5;
const STATES = { ready: "Ready", leased: "In flight", delayed: "Delayed", behind: "Behind a key" };
const WAITS = {
  retry: ["Retrying", "warn"],
  snoozed: ["Snoozed", "info"],
  unknown_task: ["Unknown task", "bad"],
  wrong_arguments: ["Wrong arguments", "bad"],
  prefetched: ["Prefetched", "info"],
};
const RETRY_CAUSES = { nacked: "No reason given", expired: "Its lease expired" };

const retryReason = (message) =>
  message.retry_reason ??
  RETRY_CAUSES[message.retry_cause] ??
  (message.cause ? null : message.task?.error);

async function searchPage(route, query) {
  const page = { items: [], next: query.cursor };
  for (let requests = SEARCH_REQUESTS_MAX; requests; requests--) {
    const limit = query.limit - page.items.length;
    const { items, next } = await queues.get(route, { ...query, limit, cursor: page.next });
    Object.assign(page, { items: [...page.items, ...items], next });
    if (!next || items.length === limit) return page;
  }
  return { ...page, isStopped: true };
}

/** Polls a page of the messages or dead letters at `route`. A `search` may stop before the end. */
export function usePage(route, filters) {
  const query = { ...filters, ...PAGE };
  const get = (cursor) => queues.get(route, { ...query, cursor });
  const load = () => (query.search ? searchPage(route, query) : firstFilledPage(get, query.cursor));
  return usePoll(load, [route, query], query.search ? SEARCH_POLL_MS : POLL_MS);
}

export const searchField = (value) =>
  html`<${Search} label="Search tasks" parameter="search" value=${value} />`;

/** The end of a page from `usePage`. */
export function pageFooter({ next, isStopped }, cursor) {
  const stopped = html`<p class="notice warn search-stopped" role="status">
    The search stopped before the end of the queue. Choose Next to continue it.
  </p>`;
  return html`${isStopped && stopped}<${Pager} cursor=${cursor} next=${next} />`;
}

function bodyText({ body, body_base64, body_preview }, indent) {
  return body_preview ?? body_base64 ?? JSON.stringify(body ?? null, null, indent);
}

function workerOf({ worker, host, pid }) {
  return [worker, host && `on ${host}`, pid && `(pid ${pid})`].filter(Boolean).join(" ") || null;
}

function details(message) {
  const { body_size: size, body_base64, task, report = {} } = message;
  const facts = [
    ...(task ? taskFacts(task) : []),
    ["Last release", withoutOverrides(message.release_reason)],
    ["Reason", message.reason],
    ["Last failure", retryReason(message)],
    ["Failed in worker", workerOf(report)],
    ["Attempts", message.tries],
    ["Sent", ago(message.age_ms)],
    ["Due in", message.due_ms && duration(message.due_ms)],
    ["Key", message.key],
    ["Priority", message.priority],
  ];
  const stored = [
    ...Object.entries(message.headers ?? {}).map(([name, value]) => [`Header ${name}`, value]),
    ["Body", size ? `The beginning of ${bytes(size)}` : body_base64 && "Binary, shown in Base64"],
  ];
  const body = html`<pre>${bodyText(message, 2)}</pre>`;
  const error = [report.traceback, retryReason(message) ?? message.reason].join("\n");
  // A task's body can hold the arguments that Celery's `argsrepr` hides, so it starts collapsed.
  const raw = html`<details class="raw-body">
    <summary>Headers and body</summary><${Facts} items=${stored} />${body}
  </details>`;
  return html`
    <${Facts} items=${task ? facts : [...facts, ...stored]} />
    ${report.traceback && html`<pre aria-label="Traceback" tabindex="0">${error}</pre>`}
    ${task ? raw : body}`;
}

function summary(message) {
  const body = () => html`<code class="preview">${shorten(bodyText(message), 70)}</code>`;
  const failure = retryReason(message);
  return html`<div class="lines">
    ${message.task ? taskLines(message) : body()}
    ${failure && html`<small class="warn">Last failure: ${shorten(failure, 90)}</small>`}
  </div>`;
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
  const content = rows.some(({ task }) => task) ? ["Task", summary] : ["Body", summary, "wide"];
  const columns = [...before, ["Message", toggle], content, ...after];
  return html`<${Table} columns=${columns} rows=${rows} rowKey=${({ id }) => id} empty=${empty}
    detail=${(message) => isOpen(message) && details(message)} />`;
}

/** Says where a message runs, or why it does not. A node of an older release says neither. */
function statusOf({ state, due_ms, waiting, running, leased_by, throttled_by }) {
  if (running) return `for ${duration(running.running_ms)} in ${running.process}`;
  const holder = leased_by && `held by ${leased_by}`;
  if (state !== "delayed") return waiting?.detail ?? throttled_by ?? holder;
  const isPlain = !waiting || ["delay", "retry"].includes(waiting.reason);
  return `in ${duration(due_ms)}${isPlain ? "" : `; ${waiting.detail}`}`;
}

function stateOf(message) {
  const { gone, state, waiting, running, throttled_by } = message;
  if (gone) return badge("Gone");
  const isPaused = waiting?.reason.includes("pause");
  const label = isPaused ? "Paused" : throttled_by ? "Throttled" : STATES[state];
  const status = statusOf(message);
  return html`<div class="lines">
    ${running ? badge("Running", "good") : badge(...(WAITS[waiting?.reason] ?? [label, "info"]))}
    ${status && html`<small>${shorten(status, 100)}</small>`}
  </div>`;
}

function actionsOf(message, queue) {
  const { id, gone, state, running, waiting } = message;
  if (gone) return false;
  if (state === "leased" && !waiting) return running && interruptAction(running);
  async function promote() {
    const { count } = await queues.post(`${queue.route}/promote`, { ids: [id] });
    return `Message ${id} is ${count ? "due now" : "no longer delayed"}`;
  }
  const runNow = html`<${Action} label="Run now" scope=${["queue.manage", queue.name]} run=${promote} />`;
  return html`<div class="row-actions">
    ${state === "delayed" && runNow}<${Cancel} queue=${queue} message=${message} />
  </div>`;
}

export function Messages({ queue, parameters: { state, search, key, cursor } }) {
  const poll = usePage(`${queue.route}/messages`, { state, search, key, cursor });
  const columns = [
    ["State", stateOf],
    ["Attempts", ({ tries }) => tries, "number wide"],
    ["Sent", ({ age_ms }) => ago(age_ms), "number wide"],
    ["Action", (one) => actionsOf(one, queue), "number"],
  ];
  const filters = html`${searchField(search)}
    <${Search} label="Key" parameter="key" value=${key} />
    <${Choice} label="State" parameter="state" value=${state}
      options=${[[null, "All"], ...Object.entries(STATES)]} />`;
  const page = (found) => {
    const nothing = found.isStopped ? "No match so far" : "No message matches";
    const empty = html`<${Empty} title=${search ? nothing : "No messages"} />`;
    return html`<${MessageTable} items=${found.items} after=${columns} empty=${empty} />
      ${pageFooter(found, cursor)}`;
  };
  return html`${key && html`<${KeyCard} queue=${queue} name=${key} />`}
  <${Card} title="Messages" note="Oldest first. Viewing does not consume them." actions=${filters}>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}
