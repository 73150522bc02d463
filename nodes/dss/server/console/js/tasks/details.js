// Everything that is known about one task.

import { Facts, nameLink } from "../components.js";
import { ago, bytes, dateTime, duration, withoutOverrides } from "../format.js";
import { html } from "../preact.js";
import {
  bodyText,
  dueOf,
  errorText,
  frameworkName,
  isRun,
  isUnfinished,
  stateBadge,
} from "./rows.js";
import { taskLink, timeline } from "./timeline.js";

const NOT_SHOWN = "Not shown, because the message is large, not JSON or no longer stored";

function time(unixMs) {
  if (!unixMs) return null;
  const leftMs = unixMs - Date.now();
  return `${dateTime(unixMs)} (${leftMs >= 1000 ? `in ${duration(leftMs)}` : ago(-leftMs)})`;
}

function taskFacts({ name, framework, id, args, kwargs }, messageId, whyNoArguments) {
  return [
    ["Task", withoutOverrides(framework ? `${name} (${frameworkName(framework)})` : name)],
    ["Task id", withoutOverrides(id)],
    ["Message id", id === messageId ? null : messageId],
    ["Arguments", withoutOverrides(args) ?? (kwargs ? null : whyNoArguments)],
    ["Keyword arguments", kwargs === "{}" ? null : withoutOverrides(kwargs)],
  ];
}

function statusFacts(row) {
  const { queue, location, started_at_ms, ended_at_ms, progress, error, message } = row;
  const hasRun = started_at_ms && ended_at_ms && row.state !== "acknowledged" && !isUnfinished(row);
  return [
    ["Queue", nameLink("queues", queue)],
    ["Parent", row.parent && taskLink(row.parent)],
    ["Key", withoutOverrides(row.key)],
    ["Priority", message?.priority],
    ["State", stateBadge(row)],
    ["Waits because", withoutOverrides(row.waiting?.detail)],
    ["Now in queue", location && location !== queue ? nameLink("queues", location) : null],
    ["Attempts", row.attempts],
    ["Sent", time(row.sent_at_ms)],
    ["Due", time(dueOf(row))],
    ["Started", time(started_at_ms)],
    ["Ended", time(ended_at_ms)],
    ["Took", hasRun ? duration(Math.max(0, ended_at_ms - started_at_ms)) : null],
    ["Worker", withoutOverrides(row.worker)],
    ["Progress", progress == null ? null : withoutOverrides(JSON.stringify(progress))],
    ["Cannot be interrupted", withoutOverrides(row.uninterruptible)],
    ["Last release", withoutOverrides(message?.release_reason)],
    ["Error type", withoutOverrides(error?.type)],
    ["Last error", withoutOverrides(error?.message) || null],
  ];
}

function storedMessage({ task, message, body_preview }) {
  if (!message) return body_preview != null && html`<pre>${body_preview}</pre>`;
  const { body_size: size, body_base64, headers = {} } = message;
  const facts = [
    ...Object.entries(headers).map(([name, value]) => [`Header ${name}`, value]),
    ["Body", size ? `The beginning of ${bytes(size)}` : body_base64 && "Binary, shown in Base64"],
  ];
  const stored = html`<${Facts} items=${facts} /><pre>${bodyText(message, 2)}</pre>`;
  // A task's body can hold the arguments that Celery's `argsrepr` hides, so it starts collapsed.
  return task
    ? html`<details class="raw-body"><summary>Headers and body</summary>${stored}</details>`
    : stored;
}

/** `hasStatus` is false while the row has only the fields of its listing. */
export function details(row, hasStatus) {
  const { id, error } = row;
  const task = row.task && isRun(row) ? { ...row.task, framework: "workflow" } : row.task;
  const traceback = error?.traceback && `${error.traceback}\n${errorText(error)}`;
  return html`
    <${Facts} items=${[...(task ? taskFacts(task, id, hasStatus ? NOT_SHOWN : "Unknown") : []), ...statusFacts(row)]} />
    ${timeline(row)}
    ${traceback && html`<pre aria-label="Traceback" tabindex="0">${traceback}</pre>`}
    ${storedMessage(row)}`;
}
