// The stored schedules, and those of workers, from the markers of client/worker/schedules.py.

import { Action } from "../actions.js";
import { cache, path, queues, usePoll } from "../api.js";
import {
  badge,
  Card,
  code,
  Empty,
  Header,
  Loaded,
  muted,
  nameLink,
  Pager,
  Search,
  Table,
} from "../components.js";
import { ago, dateTime, duration, shorten, withoutOverrides } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";
import { errorText, stateBadge } from "../tasks/rows.js";
import { useStatuses } from "../tasks/statuses.js";
import { useExtraRuns } from "./extra_runs.js";

export const PREFIX = "dss/schedules/";
const POLL_MS = 15000;
export const OVERDUE_MS = 60000;
const SCHEDULES_MAX = 200;
/** Redis scans all of its keys for the prefix, so a large cache takes several polls. */
const PAGES_PER_POLL = 20;
const STORED_PAGE_SIZE = 50;
const CONCURRENT_READS = 5;

async function read(key) {
  const response = await cache.raw("cache:value", { key, peek: true }).catch((error) => {
    if (error.code !== "not_found") throw error;
  });
  const marker = await response?.json().catch(() => null);
  if (typeof marker?.cron !== "string") return [];
  // A marker from before 0.4.0 has neither the names nor the times.
  const [, queue, name] = key.slice(PREFIX.length).match(/(?:(.*)\/)?(.*)/s);
  const { cron, task, sent_s = marker.handled ? marker.run_s : null, next_s } = marker;
  const text = (value) => (typeof value === "string" ? value : null);
  const names = { queue: text(marker.queue) ?? queue ?? "", name: text(marker.name) ?? name };
  // A token that may write one queue's markers must not direct a user's send to another queue.
  const isOwn = key.startsWith(`${PREFIX}${names.queue}/`);
  const sending = {
    messageId: text(marker.message_id),
    request: isOwn ? text(marker.request) : null,
  };
  const times = { last: sent_s * 1000, next: next_s * 1000, readAt: Date.now() };
  return [{ key, ...names, task: text(task), cron, ...times, ...sending }];
}

export async function loadDeclared(prefix, previous) {
  const keys = new Set(previous?.rows.map(({ key }) => key));
  let after = previous?.after;
  for (let pages = PAGES_PER_POLL; pages && keys.size <= SCHEDULES_MAX; pages--) {
    const page = await cache.get("cache:keys", { prefix, after, limit: SCHEDULES_MAX });
    for (const key of page.keys) keys.add(key);
    after = page.next;
    if (!after) break;
  }
  const [shown, rows] = [[...keys].sort().slice(0, SCHEDULES_MAX), []];
  for (let at = 0; at < shown.length; at += CONCURRENT_READS) {
    rows.push(...(await Promise.all(shown.slice(at, at + CONCURRENT_READS).map(read))).flat());
  }
  const isCut = keys.size > SCHEDULES_MAX || previous?.isCut;
  return { rows, after, isCut, isScanned: !after || previous?.isScanned };
}

export async function loadStored(filter) {
  const query = { ...filter, limit: STORED_PAGE_SIZE };
  const { items, next } = await queues.get("queues:schedules", query);
  const rows = items.map((item) => ({
    ...item,
    key: JSON.stringify([item.queue, item.name]),
    cron: item.timezone === "UTC" ? item.cron : `${item.cron} ${item.timezone}`,
    last: item.last_run_ms,
    next: item.next_run_ms,
    readAt: Date.now(),
    messageId: item.last_task_id,
  }));
  return { rows, next };
}

/** A schedule does not become overdue merely because its row can no longer be read. */
export const isOverdue = ({ next, readAt }) => next > 0 && next < readAt - OVERDUE_MS;
const time = (unixMs, relative) =>
  html`<div class="lines nowrap">${relative}<small class="wide">${dateTime(unixMs)}</small></div>`;

function nextRun(schedule) {
  const left = schedule.next - Date.now();
  if (schedule.paused) return badge("Paused", "warn");
  if (!schedule.next) return muted("Unknown");
  if (isOverdue(schedule))
    return time(schedule.next, badge(`Overdue by ${duration(-left)}`, "bad"));
  return time(schedule.next, left < 1000 ? "now" : `in ${duration(left)}`);
}

function forget(schedule) {
  const { key, name } = schedule;
  const confirm = {
    title: `Forget the schedule ${name}?`,
    text: "Do this if you have removed it from your code. Otherwise a worker lists it again when it starts, but does not send the missed run.",
  };
  const run = (_, { cache }) => cache.delete("cache:value", { key }).then(() => `Forgot ${name}`);
  return (
    isOverdue(schedule) &&
    html`<${Action} label="Forget" scope=${["cache.write", key]} tone="danger" confirm=${confirm} run=${run} />`
  );
}

/** Adds a `dedup_id` to a send request, which is also the task's id unless its worker is of 0.4.0. */
function withId(request, id) {
  const { headers } = JSON.parse(request);
  const taskId = headers?.["dss-task"] ? id : undefined;
  const fields = { dedup_id: id, headers: taskId && { ...headers, "dss-task-id": taskId } };
  // The later of two fields counts. Encoding the whole request again would turn 1.0 into 1.
  return { taskId, body: `${request.trimEnd().slice(0, -1)},${JSON.stringify(fields).slice(1)}` };
}

function runNow(schedule, extraRuns) {
  const { queue, request } = schedule;
  if (!request) {
    const why = "Its arguments are too large, or its worker has not stored them yet";
    return html`<button type="button" disabled title=${why}>Run now</button>`;
  }
  async function send(queues, requestId) {
    const { taskId, body } = withId(request, requestId);
    return { ...(await queues.post(path`queues/${queue}/messages`, body)), taskId };
  }
  return runAction(schedule, request, extraRuns, send);
}

/** `message` is missing if the token may not read it. */
function runAction({ key, queue, name }, message, extraRuns, send) {
  async function run(_, context) {
    const request = (requestId) => send(context.queues, requestId);
    const { id, taskId = id, duplicate } = await extraRuns.send(key, context.id, request);
    return duplicate
      ? `Sent nothing new, because ${name} was already sent as ${id}`
      : `Sent ${name} as task ${taskId}`;
  }
  const confirm = {
    title: `Run ${shorten(name, 80)} now?`,
    text: `This sends ${message ? "the following" : "its message"} to ${queue}. The schedule's own runs stay as they are.`,
    fields:
      message && html`<pre tabindex="0" aria-label="Message">${withoutOverrides(message)}</pre>`,
  };
  return html`<${Action} label="Run now" scope=${["queue.send", queue]} confirm=${confirm} run=${run} />`;
}

const workerActions = (schedule, extraRuns) =>
  html`${runNow(schedule, extraRuns)}${forget(schedule)}`;

function storedActions(schedule, extraRuns) {
  const { queue, name, paused } = schedule;
  const route = path`queues/${queue}/schedule`;
  const send = (queues, requestId) =>
    queues.post(`${route}/run`, { name, request_id: requestId, if_body_text: schedule.body_text });
  const [label, action, done] = paused
    ? ["Resume", "resume", "Resumed"]
    : ["Pause", "pause", "Paused"];
  const toggle = (_, { queues }) =>
    queues.post(`${route}/${action}`, { name }).then(() => `${done} ${name}`);
  return html`${runAction(schedule, schedule.body_text, extraRuns, send)}
    <${Action} label=${label} scope=${["queue.send", queue]} run=${toggle} />`;
}

function outcome(queue, status, label) {
  if (!status) return null;
  const { id, state, error, problem } = status;
  const forgotten = state === "unknown" && (problem ?? "Only a queue with a history remembers it");
  const note = forgotten || (error && state !== "succeeded" && errorText(error));
  const href = id
    ? link("tasks", "", { search: id, prefix: queue })
    : link("queues", queue, { tab: "history" });
  return html`<span><a href=${href}>${stateBadge(status)}</a> ${label && html`<small>${label}</small>`}</span>
    ${note && html`<small>${shorten(note, 120)}</small>`}`;
}

const nameOf = ({ name, task }) =>
  html`<div class="lines"><strong>${name}</strong>${task && task !== name && html`<small>${task}</small>`}</div>`;

function ScheduleTable({ rows, empty, actions }) {
  const extraRuns = useExtraRuns();
  const messagesOf = ({ key, queue, messageId }) =>
    [messageId, extraRuns.get(key)?.id].map((id) => ({ queue, id }));
  const statusFor = useStatuses(rows.flatMap(messagesOf).filter(({ id }) => id));
  function outcomes(schedule) {
    const [regular, extra] = messagesOf(schedule).map(statusFor);
    const own = extraRuns.get(schedule.key);
    const isUnconfirmed = own && !own.id;
    if (!regular && !extra && !isUnconfirmed) return muted("–");
    return html`<div class="lines">
      ${outcome(schedule.queue, regular)}${outcome(schedule.queue, extra, "your run")}
      ${isUnconfirmed && html`<span>${badge("Unconfirmed", "warn")} <small>your run</small></span>`}
    </div>`;
  }
  const columns = [
    ["Schedule", nameOf],
    ["Queue", ({ queue }) => nameLink("queues", queue), "wide queue"],
    ["Cron", ({ cron }) => code(cron), "wide nowrap"],
    [
      "Last run",
      ({ last }) => (last ? time(last, ago(Date.now() - last)) : muted("None yet")),
      "last",
    ],
    ["Outcome", outcomes],
    ["Next run", nextRun, "next"],
    ["Action", (one) => html`<div class="row-actions">${actions(one, extraRuns)}</div>`, "number"],
  ];
  return html`<div class="schedule-table">
    <${Table} columns=${columns} rows=${rows} rowKey=${({ key }) => key} empty=${empty} />
  </div>`;
}

function StoredSchedules({ queue, name, cursor }) {
  const poll = usePoll(
    () => loadStored({ queue_prefix: queue, prefix: name, cursor }),
    [queue, name, cursor],
    POLL_MS,
  );
  const empty = html`<${Empty} title="No stored schedules">
    An application creates one with ${code("worker.schedules.set()")}.
  <//>`;
  const page = ({ rows, next }) => html`
    <${ScheduleTable} rows=${rows} empty=${empty} actions=${storedActions} />
    <${Pager} cursor=${cursor} next=${next} />`;
  const search = html`<${Search} label="Search by name" parameter="name" value=${name} />`;
  const note = "The cluster sends these. One is overdue if its queue has refused the run.";
  return html`<${Card} title="Stored schedules" note=${note} actions=${search}>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}

export function Schedules({ parameters: { queue, name, cursor } }) {
  const prefix = PREFIX + (queue ?? "");
  const poll = usePoll((previous) => loadDeclared(prefix, previous), [prefix], POLL_MS);
  const page = ({ rows, isCut, isScanned }) => {
    const empty = html`<${Empty} title=${isScanned ? "No schedules" : "No schedules found so far"}>
      A schedule of ${code("worker.schedule()")} or of Django tasks appears once its worker has started.
    <//>`;
    const partial = isCut
      ? `Only ${SCHEDULES_MAX} schedules are shown. Search for a queue to see others.`
      : !isScanned && "The search through the cache's keys continues.";
    return html`
      <${ScheduleTable} rows=${rows} empty=${empty} actions=${workerActions} />
      ${partial && html`<p class="notice info search-stopped">${partial}</p>`}`;
  };
  const search = html`<${Search} label="Search by queue" parameter="queue" value=${queue} />`;
  const note = "A run is the sending of the task. A schedule is overdue if no worker has sent it.";
  return html`
    <${Header} title="Schedules" />
    <${Card} title="Periodic tasks" note=${note} actions=${search}>
      <${Loaded} poll=${poll}>${page}<//>
    <//>
    <${StoredSchedules} queue=${queue} name=${name} cursor=${cursor} />`;
}
