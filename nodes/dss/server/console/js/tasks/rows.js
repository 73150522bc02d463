// Converts the listings of the queue nodes to rows, and renders a row's task and state.
//
// A row has the fields of a task's status (api/queues/task_status.py), and these:
//   queue      the queue to which the task was sent
//   message    the stored message, if the listing has one
//   isStored   true if the history has the message, so that the task can run again

import { badge } from "../components.js";
import { ago, duration, shorten, shortenMiddle } from "../format.js";
import { html } from "../preact.js";

/** The word and tone of each state of base/task_states.py. */
export const STATES = {
  waiting: ["Waiting", "info"],
  running: ["Running", "good"],
  succeeded: ["Succeeded", "good"],
  failed: ["Failed", "bad"],
  cancelled: ["Cancelled", ""],
  expired: ["Expired", "warn"],
  deleted: ["Deleted", ""],
  retried: ["Retried", "warn"],
  moved: ["Moved", ""],
  acknowledged: ["Acknowledged", ""],
  unknown: ["Unknown", ""],
};
/** The states that a history has. */
export const ENDINGS = Object.keys(STATES).filter(
  (state) => !["waiting", "running", "moved", "unknown"].includes(state),
);
const FRAMEWORKS = {
  worker: "Worker",
  workflow: "Workflow",
  django: "Django",
  celery: "Celery",
  dramatiq: "Dramatiq",
};
const REASON_TONES = { retry: "warn", unknown_task: "bad", wrong_arguments: "bad" };
const RETRY_CAUSES = { nacked: "No reason given", expired: "Its lease expired" };
const NO_ARGUMENTS = ["[]", "()", "{}"];
const ARGUMENTS_CHARS_MAX = 120;

export const MESSAGE_ID = /^\d+-\d+$/;

/** Returns the id that the task's sender got. A message without a task id has only its own. */
export const taskIdOf = ({ task_id, task, id }) => task_id || task?.id || id;
export const frameworkName = (id) => (Object.hasOwn(FRAMEWORKS, id) ? FRAMEWORKS[id] : id);
export const isUnfinished = ({ state }) => state === "waiting" || state === "running";
/** A status has a run's steps, and a listing has its headers. */
export const isRun = ({ steps, message }) =>
  !!(steps || message?.headers?.["dss-task"]?.startsWith("workflow "));
export const isChild = ({ parent, message }) => !!(parent || message?.headers?.["dss-parent"]);
/** Returns when a task's delay ends. That of a waiting run says nothing: its steps have the timers. */
export const dueOf = (row) => (row.waiting?.reason === "workflow" ? undefined : row.due_at_ms);
export const isDeadLetter = ({ state, location }) => state === "failed" && !!location;
/** Returns the queue that stores the row's message. */
export const holderOf = (row) => (isDeadLetter(row) ? row.location : row.queue);
export const rowKey = (row) => `${row.id} ${holderOf(row)}`;
/** Unlike its key, this stays the same when a row returns from a dead-letter queue. */
export const messageKey = ({ id, queue }) => `${id} ${queue}`;
export const stateOptions = (states) => states.map((state) => [state, STATES[state][0]]);

export function fromRunning(attempt, readAt = Date.now()) {
  const { queue, id, name, task_id, process, cancelling, uninterruptible } = attempt;
  return {
    queue,
    id,
    state: "running",
    task: name ? { name, id: task_id } : undefined,
    worker: process,
    started_at_ms: readAt - attempt.running_ms,
    progress: attempt.progress_json ? parseProgress(attempt.progress_json) : undefined,
    cancelling,
    uninterruptible,
  };
}

function parseProgress(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined; // The nodes pass on whatever a consumer has reported.
  }
}

export function fromMessage(queue, message) {
  const { id, state, task, key, waiting, running, report } = message;
  const failure =
    message.retry_reason ?? RETRY_CAUSES[message.retry_cause] ?? message.reason ?? task?.error;
  return {
    state: state === "leased" && !waiting ? "running" : "waiting",
    worker: message.leased_by,
    ...(running && fromRunning(running)),
    queue,
    id,
    task,
    key,
    message,
    waiting,
    attempts: message.tries - (waiting?.reason === "prefetched") + (task?.retries ?? 0),
    sent_at_ms: Date.now() - message.age_ms,
    due_at_ms: state === "delayed" ? Date.now() + message.due_ms : undefined,
    error: failure || report ? { message: failure ?? "", traceback: report?.traceback } : undefined,
  };
}

/** `holder` is the queue that lists the letter, which may be the dead-letter queue of another. */
export function fromDeadLetter(holder, letter) {
  const { report, dead_ms, source } = letter;
  return {
    ...fromMessage(source ?? holder, letter),
    state: "failed",
    location: holder,
    waiting: undefined,
    due_at_ms: undefined,
    attempts: source ? undefined : letter.tries,
    worker: report?.host && [report.host, report.pid].filter(Boolean).join(":"),
    ended_at_ms: dead_ms == null ? undefined : Date.now() - dead_ms,
  };
}

export const fromHistory = (queue, entry) => ({ ...entry, queue, isStored: true });

export function bodyText({ body, body_base64, body_preview }, indent) {
  return body_preview ?? body_base64 ?? JSON.stringify(body ?? null, null, indent);
}

export const errorText = ({ type, message }) => [type, message].filter(Boolean).join(": ");

/** Returns a task's arguments, or the body of another message. */
function contentOf({ task, message, body_preview }) {
  if (!task) return message ? bodyText(message) : (body_preview ?? "");
  return [task.args, task.kwargs].filter((text) => text && !NO_ARGUMENTS.includes(text)).join(" ");
}

/** Returns a row as plain text, for the message about an action. */
export function rowText(row) {
  const call = `${shorten(row.task?.name ?? "", 80)} ${shortenMiddle(contentOf(row), 60)}`.trim();
  return row.task ? `task ${call} (${taskIdOf(row)})` : `message ${row.id}`;
}

export const shortId = (row) => shortenMiddle(taskIdOf(row) ?? "", 44);

/** The lines that tell a task from others of its name. `idLine` replaces the task's plain id. */
export function taskLines(row, idLine = html`<small>${shortId(row)}</small>`) {
  const { id, task, key } = row;
  return html`<div class="lines task">
    <span>
      ${task && html`<strong>${shorten(task.name, 80)}</strong>${" "}`}
      <code class="preview">${shortenMiddle(contentOf(row), ARGUMENTS_CHARS_MAX)}</code>
    </span>
    ${key != null && html`<small>key ${shortenMiddle(key, 40)}</small>`}
    ${idLine}
    ${id && id !== taskIdOf(row) && html`<small>message ${id}</small>`}
  </div>`;
}

/** Says why a task waits, where it runs, or when it has ended. */
function situationOf(row, now) {
  const { state, waiting, started_at_ms, ended_at_ms, worker } = row;
  if (state === "running") {
    const since = started_at_ms && `for ${duration(Math.max(0, now - started_at_ms))}`;
    return [since, worker && `in ${worker}`].filter(Boolean).join(" ");
  }
  if (state !== "waiting") return ended_at_ms && ago(now - ended_at_ms);
  const due = dueOf(row) && `due in ${duration(Math.max(0, dueOf(row) - now))}`;
  return [waiting?.detail, due].filter(Boolean).join("; ");
}

export function stateBadge({ state, waiting }) {
  const [word, tone] = Object.hasOwn(STATES, state) ? STATES[state] : [state, ""];
  return badge(word, (state === "waiting" && REASON_TONES[waiting?.reason]) || tone);
}

/** `remedy` follows the reason why the task waits. */
export function stateLines(row, remedy, now) {
  const { state, error, progress, cancelling } = row;
  const note = (text, tone) => text && html`<small class=${tone}>${shorten(text, 160)}</small>`;
  const failure = error && state !== "succeeded" && errorText(error);
  return html`<div class="lines">
    ${stateBadge(row)}
    ${note(situationOf(row, now))}
    ${note(row.problem, "warn")}
    ${remedy}
    ${cancelling && note(`It was cancelled, ${isRun(row) ? "and is cleaning up" : "but has not stopped yet"}`, "warn")}
    ${progress != null && note(`Progress: ${JSON.stringify(progress)}`)}
    ${failure && (isUnfinished(row) ? note(`Last error: ${failure}`, "warn") : note(failure, "bad"))}
  </div>`;
}
