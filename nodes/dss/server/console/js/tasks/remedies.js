// Offers the remedy for each reason why a task waits (api/queues/waiting.py). A task that is not
// due needs none here, because its row has "Run now".

import { code } from "../components.js";
import { shorten } from "../format.js";
import { LimitKey, PauseKey } from "../pages/keys.js";
import { ChangeLimits } from "../pages/limits.js";
import { html } from "../preact.js";
import { link } from "../router.js";
import { ResumeQueue } from "../settings.js";
import { taskIdOf } from "./rows.js";

const quoted = (text) =>
  /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
const hint = (...parts) => html`<small>${parts}</small>`;
const queueLink = (queue, parameters, text) =>
  html`<a href=${link("queues", queue, parameters)}>${text}</a>`;
const workers = (queue) => queueLink(queue, { tab: "workers" }, "its workers");

const resume = ({ queue }) => html`<${ResumeQueue} queue=${queue} label="Resume queue" />`;
const limits = ({ queue }) => html`<${ChangeLimits} queue=${queue} />`;
/** A token without `queue.peek` does not get the key. */
const resumeKey = ({ queue, key }) =>
  key != null && html`<${PauseKey} queue=${queue} name=${key} isPaused />`;
const keyLimits = (row) => [
  row.key != null && html`<${LimitKey} queue=${row.queue} name=${row.key} />`,
  limits(row),
];
const moreWorkers = ({ queue }) =>
  hint("Start another worker, or look for a hanging task on ", workers(queue), ".");

function noWorker({ queue, message }) {
  if (!message?.source) return hint("Start one, as with ", code("dss worker MODULE"), ".");
  const letters = queueLink(queue, { tab: "dead", source: message.source }, "Redrive it");
  return hint(`It has failed in ${message.source}. `, letters, " to run it there again.");
}

function signal(row) {
  const step = row.steps?.findLast(({ type, ended_at_ms }) => type === "signal" && !ended_at_ms);
  if (!step) return !row.steps && hint("Click its id to see what it waits for.");
  // A step need not have its signal's name, so the user fills that in.
  const words = [row.queue, taskIdOf(row)];
  const separator = words.some((word) => word.startsWith("-")) ? "-- " : "";
  const command = `dss task signal ${separator}${words.map(quoted).join(" ")} SIGNAL`;
  return hint(`Send the signal of step ${shorten(step.name, 60)}: `, code(command));
}

const REMEDIES = {
  paused: resume,
  timed_pause: resume,
  key_paused: resumeKey,
  key_timed_pause: resumeKey,
  max_in_flight: limits,
  rate: limits,
  partition: limits,
  key_max_in_flight: keyLimits,
  key_rate: keyLimits,
  indexing: () => hint("This ends by itself."),
  behind: ({ queue, key }) =>
    hint("Run or cancel ", queueLink(queue, { tab: "messages", key }, "the first one"), "."),
  workflow: signal,
  unknown_task: () => hint("Deploy a worker that has this task, or cancel it."),
  wrong_arguments: () => hint("Deploy a worker that takes these arguments, or cancel the task."),
  no_worker: noWorker,
  no_free_slot: moreWorkers,
  prefetched: moreWorkers,
  queued: ({ queue }) => hint("If it stays, check ", workers(queue), "."),
};

export function remedy(row) {
  const reason = row.state === "waiting" && row.waiting?.reason;
  const offer = Object.hasOwn(REMEDIES, reason) && REMEDIES[reason](row);
  return offer && html`<div class="remedy">${offer}</div>`;
}
