// The workers with their running and finished tasks, for one queue or for all.

import { Action } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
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
import { frameworkName } from "./tasks.js";

const STATES = {
  running: ["Running", "good"],
  stopping: ["Stopping", "warn"],
  blocked: ["Blocked", "bad", "A handler blocks its event loop"],
  unresponsive: ["Unresponsive", "bad", "It is stuck or cut off"],
  unknown: ["Connected", "", "It sends no heartbeats"],
};
const OUTCOMES = {
  succeeded: ["Succeeded", "good"],
  retried: ["Retried", "warn"],
  snoozed: ["Snoozed", "info"],
  failed: ["Failed", "bad"],
  cancelled: ["Cancelled", ""],
};

const text = (value) => shorten(value, 200);
const lines = (first, second) =>
  html`<div class="lines">${first}${second && html`<small>${text(second)}</small>`}</div>`;
const task = (name, id) => lines(html`<strong>${shorten(name || "Message", 80)}</strong>`, id);
const queueLink = (name) => nameLink("queues", name, { tab: "workers" });

function stateOf({ state, free }) {
  const [label, tone, hint] = state === "running" && !free ? ["Busy", "info"] : STATES[state];
  return lines(badge(label, tone), hint);
}

const slotsOf = ({ slots, used }) =>
  slots ? meter(used / slots, `${number(used)} of ${number(slots)}`, false) : muted("–");

/** A button that cancels a running task, or the reason why there is none. */
export function interruptAction({ queue, id, deliveries, name = "", process, ...attempt }) {
  if (attempt.cancelling) return badge("Cancelling", "warn");
  if (attempt.uninterruptible) {
    return html`<details class="why-not">
      <summary>Cannot cancel</summary>${text(attempt.uninterruptible)}
    </details>`;
  }
  const what = `task ${shorten(name, 80)} (message ${id})`;
  async function run() {
    await queues.post(path`queues/${queue}/interrupt`, { id, deliveries });
    return `Interrupted ${what}`;
  }
  const confirm = {
    title: `Cancel the running ${what}?`,
    text: `This interrupts the task in ${text(process)}, which can leave its work half done. It is not retried, and a caller that waits for its result gets a failure.`,
    dismiss: "Let it run",
  };
  return html`<${Action} label="Cancel task" tone="danger" confirm=${confirm}
    scope=${["queue.manage", queue]} run=${run} />`;
}

const useListing = (name, queue) => usePoll(() => queues.get(`queues:${name}`, { queue }), [queue]);

function Listing({ title, note, poll, field = "items", columns, rowKey, empty }) {
  const { missing_nodes: missing = [], total, items } = poll.data ?? {};
  const notes = [
    note,
    total > items?.length && `Showing ${number(items.length)} of ${number(total)}.`,
    missing.length > 0 && `Without those of ${list(missing)}.`,
  ];
  const table = (found) =>
    html`<${Table} columns=${columns} rows=${found[field]} rowKey=${rowKey}
      empty=${html`<${Empty} title=${empty} />`} />`;
  return html`<${Card} title=${title} note=${notes.filter(Boolean).join(" ")}>
    <${Loaded} poll=${poll}>${table}<//>
  <//>`;
}

function Tasks({ name }) {
  const [running, finished] = [useListing("running", name), useListing("finished", name)];
  const queue = !name && ["Queue", (one) => queueLink(one.queue), "wide"];
  const runningColumns = [
    ["Task", (one) => task(one.name, one.task_id ?? one.id)],
    queue,
    ["Running", (one) => lines(`for ${duration(one.running_ms)}`, `in ${one.process}`)],
    ["Action", interruptAction, "number"],
  ];
  const count = (outcome, kind) => [OUTCOMES[outcome][0], (one) => number(one[outcome]), kind];
  const totalColumns = [
    ["Task", (one) => task(one.name)],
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
    ["Task", (one) => task(one.name, one.task_id)],
    queue,
    ["Outcome", (one) => lines(badge(...OUTCOMES[one.outcome]), one.reason)],
    ["Worker", (one) => text(one.process), "wide"],
    ["Took", (one) => duration(one.duration_ms), "number wide"],
    ["Ended", (one) => ago(one.ago_ms), "number"],
  ];
  const recent = html`<${Listing} title="Recent attempts" poll=${finished} field="recent"
    note="The last ten that succeeded, and the last ten that did not." columns=${recentColumns} />`;
  return html`
    <${Listing} title="Running tasks" note="Longest first." poll=${running} columns=${runningColumns}
      rowKey=${(one) => `${one.id}/${one.deliveries}`} empty="No worker reports a running task" />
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
