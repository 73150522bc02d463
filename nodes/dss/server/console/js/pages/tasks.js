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
const NOTICE_MESSAGE_BYTES_MAX = 700000;
const NOTICE_TTL_MS = 7 * 86400000;
const CAVEATS = {
  celery: "The rest of its chain or chord does not run.",
  dramatiq: "Dramatiq is not notified, so a caller that waits for the result times out.",
};

export const frameworkName = (id) => (Object.hasOwn(FRAMEWORKS, id) ? FRAMEWORKS[id] : id);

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
    ["Task", `${task.name} (${frameworkName(task.framework)})`],
    ["Task id", task.id],
    ["Retries", task.retries],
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

/** The same for a Celery task, by the rules of client_common/celery_results.py. */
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

/** Queues the notice from which a Celery worker stores the results. */
async function sendNotice(queue, { task, headers, body_base64 }) {
  const send = (priority) =>
    queues.post(path`queues/${queue}/messages`, {
      body: { cancelled: task.name, message: body_base64 ?? "" },
      headers: { "dss-cancelled-task": task.id, "dss-reply-to": headers["dss-reply-to"] ?? "" },
      priority,
      ttl_ms: NOTICE_TTL_MS,
    });
  await send(PRIORITY_MAX).catch((error) => {
    if (error.status !== 422) throw error;
    return send(0); // An ordered queue refuses priorities.
  });
}

/** Returns the steps that notify a task's callers, with their scopes on a queue or a key. */
function notifiersOf(queue, { id, task, headers }) {
  if (!task?.id || task.framework === "dramatiq") return [];
  const store = (outcome) => ({
    target: outcome.key,
    scopes: ["cache.read", "cache.write"],
    notify: () => storeFailure(outcome),
  });
  if (task.framework !== "celery") return [store(workerOutcome(queue, id))];
  const notify = (message) => sendNotice(queue, message);
  const notice = { target: queue, scopes: ["queue.send"], notify };
  if (headers?.["dss-reply-to"] != null) return [notice];
  const result = store(celeryOutcome(queue, task.id, headers));
  return headers?.["dss-workflow"] == null ? [result] : [result, notice];
}

/** Returns the message with its body, if a notice needs that. */
async function withWorkflow(queue, message) {
  if (message.headers?.["dss-workflow"] == null) return { ...message, body_base64: "" };
  const query = { id: message.id, body_bytes_max: NOTICE_MESSAGE_BYTES_MAX };
  return (await queues.get(`${queue.route}/messages`, query)).items[0] ?? message;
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
async function notifyCallers({ notify }, message) {
  const deadline = performance.now() + NOTIFY_MS;
  while (true) {
    try {
      return await notify(message);
    } catch (error) {
      const isFinal = error.status >= 400 && error.status < 500 && error.status !== 429;
      if (isFinal || performance.now() >= deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, NOTIFY_BACKOFF_MS));
  }
}

/** A button that deletes a message which no consumer has started. */
export function Cancel({ queue, message }) {
  const { id, deliveries, state, task, source } = message;
  const notifiers = notifiersOf(source ?? queue.name, message);
  const allows = useScope();
  const isAllowed = ({ scopes, target }) => scopes.every((scope) => allows(scope, target));
  const denied = notifiers.find((one) => !isAllowed(one));
  const what = task ? `task ${shorten(task.name, 80)} (message ${id})` : `message ${id}`;
  const result = denied
    ? `This token cannot write ${denied.target}, so a caller that waits for the result times out.`
    : "A caller that waits for its result gets a failure.";
  const effect = [notifiers.length && result, CAVEATS[task?.framework]].filter(Boolean).join(" ");
  async function run() {
    const whole = await withWorkflow(queue, message);
    if (state === "leased") {
      await queues.post(`${queue.route}/interrupt`, { id, deliveries, prefetched: true });
    }
    await queues.post(`${queue.route}/withdraw`, { id });
    const steps = notifiers.filter(isAllowed).map((one) => notifyCallers(one, whole));
    const failure = (await Promise.allSettled(steps)).find((step) => step.reason)?.reason;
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
