// The workers with their running and finished tasks, for one queue or for all.

import { forEachLimited, queues, usePoll } from "../api.js";
import { useScope } from "../cluster.js";
import {
  badge,
  Card,
  client,
  Empty,
  Header,
  Loaded,
  meter,
  muted,
  nameLink,
  Table,
} from "../components.js";
import { ago, duration, list, number, shorten } from "../format.js";
import { html } from "../preact.js";
import { statusOf } from "../tasks/operations.js";
import { frameworkName, fromRunning, STATES as TASK_STATES, taskLines } from "../tasks/rows.js";
import { runningSource } from "../tasks/scan.js";
import { TaskTable } from "../tasks/table.js";

const STATES = {
  running: ["Running", "good"],
  stopping: ["Stopping", "warn"],
  blocked: ["Blocked", "bad", "A handler blocks its event loop"],
  unresponsive: ["Unresponsive", "bad", "It is stuck or cut off"],
  unknown: ["Connected", "", "It sends no heartbeats"],
};
/** The outcomes of an attempt. After a snooze, its task waits again. */
const OUTCOMES = { ...TASK_STATES, snoozed: ["Snoozed", "info"] };
const LOOKUPS_PER_POLL = 20;
const CONCURRENT_LOOKUPS = 3;

const text = (value) => shorten(value, 200);
const lines = (first, second) =>
  html`<div class="lines">${first}${second && html`<small>${text(second)}</small>`}</div>`;
const taskName = (name) => lines(html`<strong>${shorten(name || "Message", 80)}</strong>`);
const queueLink = (name) => nameLink("queues", name, { tab: "workers" });

function stateOf({ state, free }) {
  const [label, tone, hint] = state === "running" && !free ? ["Busy", "info"] : STATES[state];
  return lines(badge(label, tone), hint);
}

const outcomeOf = ({ outcome, reason, ago_ms }) =>
  lines([badge(...OUTCOMES[outcome]), html`<small class="narrow">${ago(ago_ms)}</small>`], reason);

const slotsOf = ({ slots, used }) =>
  slots ? meter(used / slots, `${number(used)} of ${number(slots)}`, false) : muted("–");

const useListing = (name, queue) => usePoll(() => queues.get(`queues:${name}`, { queue }), [queue]);

/** Returns the status that has the arguments of an attempt. A finished one has only a task id. */
const lookUp = ({ queue, id, task_id }) => statusOf({ queue, id: id ?? task_id });

/** Polls a listing of attempts. Workers report no arguments, so `taskOf` has them from lookups. */
function useAttempts(name, field, queue) {
  const keyOf = (attempt) => `${attempt.id ?? attempt.task_id} ${attempt.queue}`;
  async function load(previous) {
    const listing = await queues.get(`queues:${name}`, { queue });
    const attempts = new Map(listing[field].map((attempt) => [keyOf(attempt), attempt]));
    const tasks = new Map([...(previous?.tasks ?? [])].filter(([key]) => attempts.has(key)));
    const missing = [...attempts].filter(([key]) => !tasks.has(key)).slice(0, LOOKUPS_PER_POLL);
    await forEachLimited(missing, CONCURRENT_LOOKUPS, async ([key, attempt]) => {
      // A row is useful without its arguments, so a failed lookup is not retried.
      tasks.set(key, (await lookUp(attempt).catch(() => null))?.task);
    });
    return { ...listing, tasks, taskOf: (attempt) => tasks.get(keyOf(attempt)) };
  }
  return usePoll(load, [queue]);
}

/** A card for one of the listings. `children(data)` replaces the plain table. */
function Listing({ title, note, poll, field = "items", columns, empty, children }) {
  const { missing_nodes: missing = [], total, items } = poll.data ?? {};
  const notes = [
    note,
    total > items?.length && `Showing ${number(items.length)} of ${number(total)}.`,
    missing.length > 0 && `Without those of ${list(missing)}.`,
  ];
  const table = (found) =>
    html`<${Table} columns=${columns} rows=${found[field]} empty=${html`<${Empty} title=${empty} />`} />`;
  return html`<${Card} title=${title} note=${notes.filter(Boolean).join(" ")}>
    <${Loaded} poll=${poll}>${children ?? table}<//>
  <//>`;
}

function Tasks({ name }) {
  const running = useAttempts("running", "items", name);
  const finished = useAttempts("finished", "recent", name);
  const queue = !name && ["Queue", (one) => queueLink(one.queue), "wide"];
  function runningTable({ items, taskOf }) {
    const rows = items.map((one) => ({
      ...fromRunning(one),
      ...(taskOf(one) && { task: taskOf(one) }),
    }));
    return html`<${TaskTable} rows=${rows} columns=${[queue]}
      sourcesFor=${() => ({ sources: [runningSource(name)] })}
      empty=${html`<${Empty} title="No worker reports a running task" />`} />`;
  }
  function finishedTask(one) {
    const task = finished.data.taskOf(one) ?? { name: one.name || "Message" };
    return taskLines({ task: { ...task, id: one.task_id } });
  }
  const count = (outcome, kind) => [OUTCOMES[outcome][0], (one) => number(one[outcome]), kind];
  const totalColumns = [
    ["Task", (one) => taskName(one.name)],
    queue,
    count("succeeded", "number"),
    count("retried", "number wide"),
    count("snoozed", "number wide"),
    count("failed", "number"),
    count("cancelled", "number wide"),
    ["Mean", (one) => duration(one.mean_ms), "number"],
    ["Longest", (one) => duration(one.max_ms), "number wide"],
  ];
  const recentColumns = [
    ["Task", finishedTask],
    queue,
    ["Outcome", (one) => outcomeOf(one)],
    ["Worker", (one) => text(one.process), "wide"],
    ["Took", (one) => duration(one.duration_ms), "number wide"],
    ["Ended", (one) => ago(one.ago_ms), "number wide"],
  ];
  const recent = html`<${Listing} title="Recent attempts" poll=${finished} field="recent"
    note="The last ten that succeeded, and the last ten that did not." columns=${recentColumns} />`;
  return html`
    <${Listing} title="Running tasks" note="Longest first." poll=${running}>${runningTable}<//>
    <${Listing} title="Finished tasks" note="Attempts since the queue nodes started." poll=${finished}
      field="totals" columns=${totalColumns} empty="No worker has reported a finished task" />
    ${finished.data?.recent.length > 0 && recent}`;
}

/** The page of all workers, or with `queue` the tab of one queue. */
export function Workers({ queue: { name } = {} }) {
  const allows = useScope();
  const columns = [
    ["Worker", (one) => client(text(one.name ?? one.process), text(one.process))],
    ["Runs", (one) => text(frameworkName(one.framework ?? "–")), "wide"],
    !name && ["Queues", (one) => lines(one.queues.map(queueLink)), "wide"],
    ["State", stateOf],
    ["Slots in use", slotsOf],
  ];
  return html`
    ${!name && html`<${Header} title="Workers" />`}
    <${Listing} title="Workers" poll=${useListing("workers", name)} columns=${columns}
      empty="No worker is connected" />
    ${allows("queue.peek", name) && html`<${Tasks} name=${name} />`}`;
}
