// The workers with their running and finished tasks, for one queue or for all.

import { forEachLimited, isTransient, queues, usePoll } from "../api.js";
import { useScope } from "../cluster.js";
import {
  badge,
  Card,
  client,
  Empty,
  Header,
  Loaded,
  MissingNodes,
  meter,
  muted,
  nameLink,
  Table,
} from "../components.js";
import { ago, duration, number, shorten } from "../format.js";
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
    const readAt = Date.now();
    const attempts = new Map(listing[field].map((attempt) => [keyOf(attempt), attempt]));
    const tasks = new Map([...(previous?.tasks ?? [])].filter(([key]) => attempts.has(key)));
    const missing = [...attempts].filter(([key]) => !tasks.has(key)).slice(0, LOOKUPS_PER_POLL);
    await forEachLimited(missing, CONCURRENT_LOOKUPS, async ([key, attempt]) => {
      // A row is useful without its arguments. The next poll retries a transient failure.
      await lookUp(attempt).then(
        ({ task }) => tasks.set(key, task),
        (error) => isTransient(error) || tasks.set(key, undefined),
      );
    });
    return { ...listing, readAt, tasks, taskOf: (attempt) => tasks.get(keyOf(attempt)) };
  }
  return usePoll(load, [queue]);
}

/** A card for one of the listings. `children(data, empty)` renders its table. */
function Listing({ title, note, poll, empty, children }) {
  const { total, items } = poll.data ?? {};
  const notes = [
    note,
    total > items?.length && `Showing ${number(items.length)} of ${number(total)}.`,
  ];
  function content(found) {
    const missing = found.missing_nodes;
    const none = html`<${Empty} title=${missing.length ? "None on the nodes that responded" : empty} />`;
    return html`<${MissingNodes} ids=${missing} />${children(found, none)}`;
  }
  return html`<${Card} title=${title} note=${notes.filter(Boolean).join(" ")}>
    <${Loaded} poll=${poll}>${content}<//>
  <//>`;
}

const tableOf = (field, columns) => (found, empty) =>
  html`<${Table} columns=${columns} rows=${found[field]} empty=${empty} />`;

function Tasks({ name }) {
  const running = useAttempts("running", "items", name);
  const finished = useAttempts("finished", "recent", name);
  const queue = !name && ["Queue", (one) => queueLink(one.queue), "wide"];
  function runningTable({ items, readAt, taskOf }, empty) {
    const rows = items.map((one) => ({
      ...fromRunning(one, readAt),
      ...(taskOf(one) && { task: taskOf(one) }),
    }));
    return html`<${TaskTable} rows=${rows} columns=${[queue]}
      sourcesFor=${() => ({ sources: [runningSource(name)] })} empty=${empty} />`;
  }
  function finishedTask(one, taskOf) {
    const task = taskOf(one) ?? { name: one.name || "Message" };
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
  const recentColumns = (taskOf) => [
    ["Task", (one) => finishedTask(one, taskOf)],
    queue,
    ["Outcome", (one) => outcomeOf(one)],
    ["Worker", (one) => text(one.process), "wide"],
    ["Took", (one) => duration(one.duration_ms), "number wide"],
    ["Ended", (one) => ago(one.ago_ms), "number wide"],
  ];
  const recentTable = (found) => tableOf("recent", recentColumns(found.taskOf))(found);
  const recent = html`<${Listing} title="Recent attempts" poll=${finished}
    note="The last ten that succeeded, and the last ten that did not.">${recentTable}<//>`;
  const hasRecent = (finished.data ?? finished.outdated?.data)?.recent.length > 0;
  return html`
    <${Listing} title="Running tasks" note="Longest first." poll=${running}
      empty="No worker reports a running task">${runningTable}<//>
    <${Listing} title="Finished tasks" note="Attempts since the queue nodes started." poll=${finished}
      empty="No worker has reported a finished task">${tableOf("totals", totalColumns)}<//>
    ${hasRecent && recent}`;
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
    <${Listing} title="Workers" poll=${useListing("workers", name)}
      empty="No worker is connected">${tableOf("items", columns)}<//>
    ${allows("queue.peek", name) && html`<${Tasks} name=${name} />`}`;
}
