// What a user can do with tasks. actions.js in this folder applies an operation to rows.
//
// An operation has:
//   label         its button in a row, if it has one
//   phrase        names it together with its object
//   done          begins the message about its success
//   appliesTo     whether a row offers it
//   effect        explains it in the confirmation. Without `asks`, one row needs no confirmation.
//   run           takes up to `batch` rows of one queue, and returns `{count, problem}`: for how
//                 many it has succeeded, and what has happened to the others or needs attention

import { path, queues, withRetries } from "../api.js";
import {
  dueOf,
  holderOf,
  isDeadLetter,
  isRun,
  isUnfinished,
  MESSAGE_ID,
  taskIdOf,
} from "./rows.js";

const BATCH = 100;
const route = (row, rest) => `${path`queues/${holderOf(row)}`}/${rest}`;
const idsOf = (rows) => ({ ids: rows.map(({ id }) => id) });
const counted = (rows, count, problem) => ({ count, problem: count < rows.length && problem });

/** Returns the status for the id of a message or of a task. */
export const statusOf = ({ queue, id }) =>
  queues.get(path`queues/${queue}/tasks/status`, {
    id,
    by: MESSAGE_ID.test(id) ? "message" : "task",
  });

async function cancel([row]) {
  // The task's id also covers a retry that its framework has sent since the row was listed.
  const id = taskIdOf(row);
  // A node of 0.4.0 refuses `state`, even if it is null. It would not notify the callers.
  const body = { id, by: id === row.id ? "message" : "task", state: null };
  const status = await withRetries(() => queues.post(route(row, "tasks/cancel"), body));
  if (status.cancelling && isRun(status)) return { count: 1 }; // It ends after its cleanup.
  if (status.state !== "cancelled") return { count: 0, problem: whyNotCancelled(status) };
  const failure = status.not_notified;
  return {
    count: 1,
    problem: failure && `Cancelled, but its callers are not notified: ${failure}`,
  };
}

function whyNotCancelled({ state, uninterruptible }) {
  if (state === "unknown") return "Already ended, in an unknown state";
  if (!isUnfinished({ state })) return `Already ended: ${state}`;
  const why = uninterruptible ?? "its worker has not stopped it yet";
  return `Still ${state}, but will not be retried: ${why}`;
}

export const CANCEL = {
  label: "Cancel task",
  phrase: (what) => `Cancel ${what}`,
  done: "Cancelled",
  tone: "danger",
  asks: true,
  concurrency: 4,
  appliesTo: isUnfinished,
  // Otherwise each slot that becomes free would start a task that is about to be cancelled.
  order: (a, b) => (a.state === "running") - (b.state === "running"),
  effect(rows) {
    const has = (framework) => rows.some(({ task }) => task?.framework === framework);
    const refusal = rows.find((row) => row.uninterruptible)?.uninterruptible;
    const sentences = [
      "A waiting task never runs. A running one is interrupted, which can leave its work half done, and is not retried.",
      refusal &&
        `${rows.length > 1 ? "At least one task" : "This task"} may run to its end: ${refusal}.`,
      rows.some(isRun) && "A workflow's run cancels its children, and may still run cleanup steps.",
      has("celery") && "The rest of a chain or chord does not run.",
    ];
    return sentences.filter(Boolean).join(" ");
  },
  run: cancel,
};

const RUN_NOW = {
  label: "Run now",
  phrase: (what) => `Run ${what} now`,
  done: "Ended the delay of",
  batch: BATCH,
  appliesTo: (row) => row.state === "waiting" && dueOf(row) != null,
  effect: () => "This ends the delay, or the backoff before a retry.",
  async run(rows) {
    const { count } = await queues.post(route(rows[0], "promote"), idsOf(rows));
    return counted(rows, count, "No longer delayed");
  },
};

const RUN_AGAIN = {
  label: "Run again",
  phrase: (what) => `Run ${what} again`,
  done: "Resent",
  asks: true,
  appliesTo: (row) => row.isStored && !isUnfinished(row) && !isDeadLetter(row),
  order: (a, b) => a.sent_at_ms - b.sent_at_ms,
  effect: () => "This sends a new message with the same arguments, so the effects are repeated.",
  async run([row]) {
    // A node of 0.4.0 refuses `name`, even if it is null. It would keep the earlier result.
    const body = { id: row.id, by: "message", name: null };
    const failure = (await queues.post(route(row, "tasks/rerun"), body)).not_deleted;
    return {
      count: 1,
      problem: failure && `Resent, but callers get the earlier result until it starts: ${failure}`,
    };
  },
};

const REDRIVE = {
  label: "Redrive",
  phrase: (what) => `Redrive ${what}`,
  done: "Redrove",
  batch: BATCH,
  appliesTo: isDeadLetter,
  effect: () => "A dead letter returns to its queue with a new set of delivery attempts.",
  async run(rows) {
    const { count } = await queues.post(route(rows[0], "dead/redrive"), idsOf(rows));
    return counted(rows, count, "No longer a dead letter, or held by a consumer");
  },
};

const DELETE = {
  phrase: (what) => `Delete ${what}`,
  done: "Deleted",
  tone: "danger",
  batch: BATCH,
  appliesTo: isDeadLetter,
  effect: () => "This cannot be undone.",
  async run(rows) {
    // In a dead-letter queue they are ordinary messages, which `withdraw` deletes.
    const isMoved = rows[0].location !== rows[0].queue;
    const response = await queues.post(
      route(rows[0], isMoved ? "withdraw" : "dead/drop"),
      idsOf(rows),
    );
    const count = response.count ?? response.results.filter(({ ok }) => ok).length;
    return counted(rows, count, "No longer a dead letter, or held by a consumer");
  },
};

export const OPERATIONS = [RUN_NOW, CANCEL, RUN_AGAIN, REDRIVE, DELETE];
