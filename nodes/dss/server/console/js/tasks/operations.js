// What a user can do with tasks. actions.js in this folder applies an operation to rows.
//
// An operation has:
//   label         its button in a row, if it has one
//   phrase        names it together with its object
//   done          begins the message about its success
//   appliesTo     whether a row offers it
//   effect        explains it in the confirmation. Without `asks`, one row needs no confirmation.
//   isPerTask     true if it applies to only one of a task's rows
//   batch         returns how many rows such as this one fit into one request. The default is 1.
//   run           takes a batch of one queue, and the context of actions.js in the parent folder.
//                 It returns `{count, problems, title}`: for how many rows it has succeeded, a list
//                 of `{text, count}` about what needs attention, and a title for a single row.

import { path, queues, withRetries } from "../api.js";
import {
  dueOf,
  holderOf,
  isChild,
  isDeadLetter,
  isRun,
  isUnfinished,
  MESSAGE_ID,
  taskIdOf,
} from "./rows.js";

const BATCH = 100;
const CANCEL_BATCH = 1000;
const route = (row, rest) => `${path`queues/${holderOf(row)}`}/${rest}`;
const idsOf = (rows) => ({ ids: rows.map(({ id }) => id) });
const counted = (rows, count, text) => ({
  count,
  problems: [{ text, count: rows.length - count }],
});
const withProblem = (count, text) => ({ count, problems: text ? [{ text, count: 1 }] : [] });
/** Writes through the context's client, with which a retry has no further effect. */
const post = (context, row, rest, body) =>
  withRetries(() => context.queues.post(route(row, rest), body));

/** Returns the status for the id of a message or of a task. */
export const statusOf = ({ queue, id }) =>
  queues.get(path`queues/${queue}/tasks/status`, {
    id,
    by: MESSAGE_ID.test(id) ? "message" : "task",
  });

export const CANCEL_EFFECT =
  "A waiting task never runs. A running one is not retried, and is interrupted if its worker can do that, which can leave its work half done.";

/** Returns what needs attention in the response of `tasks/cancel-many`. */
export const cancellationProblems = (counts) =>
  [
    [counts.cancelling, "Did not stop in time, and may still succeed, but will not be retried"],
    [counts.finished, "Ended in another way first"],
    [counts.escaped, "Not cancelled, because its retry went to another queue: cancel it there"],
    [counts.ended_workflows, "The rest of the chain or chord does not run"],
    [counts.not_notified, `The callers are not notified: ${counts.not_notified_reason}`],
  ]
    .filter(([count]) => count)
    .map(([count, text]) => ({ text, count }));

/** The nodes hold the queue's deliveries meanwhile, so its workers cannot outrun this. */
async function cancelBatch(rows, context) {
  const counts = await post(context, rows[0], "tasks/cancel-many", idsOf(rows));
  return { count: counts.cancelled, problems: cancellationProblems(counts) };
}

async function cancelOne(row, context) {
  // The task's id also covers a retry that its framework has sent since the row was listed.
  const id = taskIdOf(row);
  // A node of 0.4.0 refuses `state`, even if it is null. It would not notify the callers.
  const body = { id, by: id === row.id ? "message" : "task", state: null };
  const status = await post(context, row, "tasks/cancel", body);
  if (status.cancelling && isRun(status)) return { count: 1 }; // It ends after its cleanup.
  if (isUnfinished(status)) {
    const why = status.uninterruptible ?? "its worker has not stopped it yet";
    const problem = withProblem(0, `Still ${status.state}, but will not be retried: ${why}`);
    return { ...problem, title: "Marked as cancelled, but not stopped yet" };
  }
  if (status.state === "unknown") return withProblem(0, "Already ended, in an unknown state");
  if (status.state !== "cancelled") return withProblem(0, `Already ended: ${status.state}`);
  const failure = status.not_notified;
  return withProblem(1, failure && `Cancelled, but its callers are not notified: ${failure}`);
}

/** Prefetched tasks come first, because a hold of their queue does not keep them from starting. */
const cancelRank = ({ state, waiting }) =>
  state === "running" ? 2 : Number(waiting?.reason !== "prefetched");

export const CANCEL = {
  label: "Cancel task",
  phrase: (what) => `Cancel ${what}`,
  done: "Cancelled",
  tone: "danger",
  asks: true,
  concurrency: 4,
  appliesTo: isUnfinished,
  // Otherwise each slot that becomes free would start a task that is about to be cancelled.
  order: (a, b) => cancelRank(a) - cancelRank(b),
  // A request of its own also reaches a task that runs without a lease, and says why it goes on.
  batch: ({ state }) => (state === "running" ? 1 : CANCEL_BATCH),
  effect(rows) {
    const has = (framework) => rows.some(({ task }) => task?.framework === framework);
    const refusal = rows.find((row) => row.uninterruptible)?.uninterruptible;
    const sentences = [
      CANCEL_EFFECT,
      refusal &&
        `${rows.length > 1 ? "At least one task" : "This task"} may run to its end: ${refusal}.`,
      rows.some(isRun) && "A workflow's run cancels its children, and may still run cleanup steps.",
      has("celery") && "The rest of a chain or chord does not run.",
    ];
    return sentences.filter(Boolean).join(" ");
  },
  run: (rows, context) =>
    rows.length > 1 ? cancelBatch(rows, context) : cancelOne(rows[0], context),
};

const RUN_NOW = {
  label: "Run now",
  phrase: (what) => `Run ${what} now`,
  done: "Ended the delay of",
  batch: () => BATCH,
  appliesTo: (row) => row.state === "waiting" && dueOf(row) != null,
  effect: () => "This ends the delay, or the backoff before a retry.",
  async run(rows, context) {
    const { count } = await post(context, rows[0], "promote", idsOf(rows));
    return counted(rows, count, "No longer delayed");
  },
};

const RUN_AGAIN = {
  label: "Run again",
  phrase: (what) => `Run ${what} again`,
  done: "Resent",
  isPerTask: true,
  asks: true,
  appliesTo: (row) => row.isStored && !isUnfinished(row) && !isDeadLetter(row),
  order: (a, b) => a.sent_at_ms - b.sent_at_ms,
  effect: () => "This sends a new message with the same arguments, so the effects are repeated.",
  async run([row], context) {
    // A node of 0.4.0 refuses `name`, even if it is null. It would keep the earlier result.
    const body = { id: row.id, by: "message", name: null, dedup_id: `${context.id} ${row.id}` };
    const failure = (await post(context, row, "tasks/rerun", body)).not_deleted;
    const text = `Resent, but callers get the earlier result until it starts: ${failure}`;
    return withProblem(1, failure && text);
  },
};

const CHILD_WARNING =
  " This includes child tasks of workflows, whose runs may already have handled the failures.";

const REDRIVE = {
  label: "Redrive",
  phrase: (what) => `Redrive ${what}`,
  done: "Redrove",
  batch: () => BATCH,
  appliesTo: isDeadLetter,
  effect: (rows) =>
    `A dead letter returns to its queue with a new set of delivery attempts.${rows.some(isChild) ? CHILD_WARNING : ""}`,
  async run(rows, context) {
    const { count } = await post(context, rows[0], "dead/redrive", idsOf(rows));
    return counted(
      rows,
      count,
      "No longer a dead letter, held by a consumer, or its queue is gone",
    );
  },
};

const DELETE = {
  phrase: (what) => `Delete ${what}`,
  done: "Deleted",
  tone: "danger",
  batch: () => BATCH,
  appliesTo: isDeadLetter,
  effect: () => "This cannot be undone.",
  async run(rows, context) {
    // In a dead-letter queue they are ordinary messages, which `withdraw` deletes.
    const isMoved = rows[0].location !== rows[0].queue;
    const response = await post(context, rows[0], isMoved ? "withdraw" : "dead/drop", idsOf(rows));
    const count = response.count ?? response.results.filter(({ ok }) => ok).length;
    return counted(rows, count, "No longer a dead letter, or held by a consumer");
  },
};

export const OPERATIONS = [RUN_NOW, CANCEL, RUN_AGAIN, REDRIVE, DELETE];
