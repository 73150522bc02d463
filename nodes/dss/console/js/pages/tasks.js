// Shows and cancels the tasks that the queue nodes recognize in messages.

import { Action } from "../actions.js";
import { cache, path, queues } from "../api.js";
import { useScope } from "../cluster.js";
import { shorten, withoutOverrides } from "../format.js";
import { html } from "../preact.js";

const FRAMEWORKS = { worker: "Worker", django: "Django", celery: "Celery", dramatiq: "Dramatiq" };
const NO_ARGUMENTS = ["[]", "()", "{}"];
const NOT_SHOWN = "Not shown, because the message is large or not JSON";
/** Only a task's worker knows its `result_ttl`. `dss queue cancel` uses the same time. */
const CANCELLED_TTL_MS = 86400000;
const NOTIFY_MS = 15000;
const NOTIFY_BACKOFF_MS = 500;
const PRIORITY_MAX = 9;
const CAVEATS = {
  celery: "The rest of its chain or chord does not run.",
  dramatiq: "Dramatiq is not notified, so a caller that waits for the result times out.",
};

function argumentsOf({ args, kwargs }) {
  if (!args && !kwargs) return "(arguments not shown)";
  return [args, kwargs].filter((text) => text && !NO_ARGUMENTS.includes(text)).join(" ");
}

/** The lines that describe a task in a table. */
export function taskLines({ id, task }) {
  return html`
    <span><strong>${shorten(task.name, 80)}</strong>${" "}
      <code class="preview wide">${shorten(argumentsOf(task), 70)}</code></span>
    ${task.id && task.id !== id && html`<small class="wide">${shorten(task.id, 70)}</small>`}`;
}

export function taskFacts(task) {
  return [
    ["Task", `${task.name} (${FRAMEWORKS[task.framework] ?? task.framework})`],
    ["Task id", task.id],
    ["Arguments", withoutOverrides(task.args) ?? (task.kwargs ? null : NOT_SHOWN)],
    ["Keyword arguments", task.kwargs === "{}" ? null : withoutOverrides(task.kwargs)],
  ];
}

/** The outcome of a cancelled task in the format of client/worker/results.py. */
function workerOutcome(queue, id) {
  return {
    key: `dss/results/${queue}/${id}`,
    type: "application/json",
    keeps: () => true,
    value: () => ({ finished_s: Date.now() / 1000, error: "it was cancelled" }),
  };
}

/** The same for a Celery task, by the rules of base/celery_results.py. */
function celeryOutcome(queue, id, headers) {
  const namespace = `${queue.split("/")[0]}/`;
  const prefix = headers?.["dss-result-prefix"];
  return {
    key: `${prefix?.startsWith(namespace) ? prefix : namespace}task/${id}`,
    type: "application/octet-stream",
    keeps: (stored) => stored.slice(0, 40).includes("SUCCESS") || stored.startsWith("\0"),
    value: () => ({
      dss_cancelled: true,
      status: "REVOKED",
      result: {
        exc_type: "TaskRevokedError",
        exc_module: "celery.exceptions",
        exc_message: ["cancelled"],
      },
      traceback: null,
      children: [],
      date_done: new Date().toISOString(),
      task_id: id,
    }),
  };
}

/** Returns how to notify a task's callers, and the scopes that this needs on a queue or key. */
function notifierOf(queue, { id, task, headers }) {
  if (!task?.id || task.framework === "dramatiq") return null;
  const isCelery = task.framework === "celery";
  if (isCelery && headers?.["dss-reply-to"] != null) {
    const notice = {
      body: "a Celery worker records the result of a cancelled task",
      headers: { "dss-cancelled-task": task.id, "dss-reply-to": headers["dss-reply-to"] },
      priority: PRIORITY_MAX,
    };
    const notify = () => queues.post(path`queues/${queue}/messages`, notice);
    return { target: queue, scopes: ["queue.send"], notify };
  }
  const outcome = isCelery ? celeryOutcome(queue, task.id, headers) : workerOutcome(queue, id);
  const notify = () => storeFailure(outcome);
  return { target: outcome.key, scopes: ["cache.read", "cache.write"], notify };
}

/** Stores the outcome for which callers wait, unless the stored one must be kept. */
async function storeFailure({ key, type, keeps, value }) {
  const stored = await cache.raw("cache:value", { key, peek: true }).catch((error) => {
    if (error.code !== "not_found") throw error;
  });
  if (stored && keeps(await stored.text())) return;
  const text = JSON.stringify(value());
  const item = { key, value: text, content_type: type, ttl_ms: CANCELLED_TTL_MS };
  const [result] = (await cache.post("cache:set", { items: [item] })).results;
  if (!result.ok) throw new Error(result.message);
}

/** Retries through a failover, because a message cannot be cancelled a second time. */
async function notifyCallers({ notify }) {
  const deadline = performance.now() + NOTIFY_MS;
  while (true) {
    try {
      return await notify();
    } catch (error) {
      const isFinal = error.status >= 400 && error.status < 500 && error.status !== 429;
      if (isFinal || performance.now() >= deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, NOTIFY_BACKOFF_MS));
  }
}

/** A button that deletes a message which no consumer has leased. */
export function Cancel({ queue, message }) {
  const { id, task, source } = message;
  const notifier = notifierOf(source ?? queue.name, message);
  const target = notifier?.target;
  const allows = useScope();
  const notifies = notifier?.scopes.every((scope) => allows(scope, target));
  const what = task ? `task ${shorten(task.name, 80)} (message ${id})` : `message ${id}`;
  const result = notifies
    ? "A caller that waits for its result gets a failure."
    : `This token cannot write ${target}, so a caller that waits for the result times out.`;
  const effect = [notifier && result, CAVEATS[task?.framework]].filter(Boolean).join(" ");
  async function run() {
    await queues.post(`${queue.route}/withdraw`, { id });
    const failure = notifies && (await notifyCallers(notifier).catch((error) => error));
    return `Cancelled ${what}${failure ? `, but could not notify callers: ${failure.message}` : ""}`;
  }
  const confirm = {
    title: `Cancel ${what}?`,
    text: `This permanently deletes the message. ${effect}`,
    dismiss: "Keep it",
  };
  return html`<${Action} label=${task ? "Cancel task" : "Withdraw"} tone="danger" confirm=${confirm}
    scope=${["queue.manage", queue.name]} run=${run} />`;
}
