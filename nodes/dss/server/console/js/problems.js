// Turns the cluster's state into problems: `{tone, title, next, href}`, the most severe first.

import { ROLES, withRole } from "./cluster.js";
import {
  bytes,
  clientName,
  duration,
  list,
  number,
  percent,
  plural,
  sentence,
  shorten,
  sum,
} from "./format.js";
import { link } from "./router.js";

const FULL = 0.8;
const LAG_ENTRIES = 10000;
const OLD_MS = 60000;
const STALLED_MS = 300000;
/** More workers are not advised once every slot has been held for this long. */
const HANGING_MS = 30000;
const HANGING_NAMES_MAX = 3;
const LONG_WAIT_MS = 30000;
const LOCKS_MAX = 5;
const QUEUES_MAX = 5;
const SCHEDULES_MAX = 5;
const CERTIFICATE_WARNING_MS = 14 * 86400000;
const ERROR_SHARE = 0.01;
const LAST_MINUTE_SAMPLES = 12;
const CRITICAL_CAUSES = ["store_unreachable", "store_data_lost"];
const TONES = ["bad", "unknown", "warn", "info"];

const problem = (tone, title, next, href) => ({ tone, title, next, href });
export const bySeverity = (problems) =>
  problems.sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone));

/** Returns the problem that `what` could not be checked. Without an `error`, its read is late. */
export function unknown(what, error) {
  const next = error ? `A read has failed: ${sentence(error.message)}` : "The response is late.";
  return problem("unknown", `The state of ${what} is unknown`, next);
}

export function nodeProblems(nodes) {
  const down = nodes.filter((node) => node.isDown).map((node) => node.id);
  return bySeverity([
    ...nodes.flatMap((node) => [...ofNode(node, down)]),
    ...ROLES.flatMap((role) => [...ofRole(role, withRole(nodes, role))]),
  ]);
}

function* ofNode({ id, role, data, error, isDown }, down) {
  if (isDown) {
    const next = `${error.message}. Check its process or pod, and read its log.`;
    yield problem("bad", `${id} is unreachable`, next);
  } else if (error) {
    yield unknown(id, error);
  }
  if (!data) return;
  const reported = Object.entries(data.problems ?? {});
  for (const [cause, message] of reported) {
    // The checks of the capacity below report a full node with its figures.
    if (cause === "disk_full" || cause === "memory_full") continue;
    const [what, ...advice] = message.split(". ");
    const tone = data.ready && !CRITICAL_CAUSES.includes(cause) ? "warn" : "bad";
    const href = cause.startsWith("store_") ? link("cache") : undefined;
    yield problem(tone, `${id}: ${what}`, advice.join(". "), href);
  }
  if (!data.ready && !reported.some(([, message]) => message === data.not_ready_reason)) {
    const next = `It reports: ${data.not_ready_reason}. If this lasts, read its log.`;
    yield problem("warn", `${id} is not ready`, next);
  }
  if (data.tokens_reload_failed) {
    const next = "It still accepts its previous tokens. Its log says what is wrong with the file.";
    yield problem("warn", `${id} cannot reload its token file`, next);
  }
  if (data.tls?.problem) {
    yield problem("warn", `${id} keeps its previous certificate`, data.tls.problem);
  }
  const validMs = data.tls && Math.min(data.tls.expires_ms, data.tls.ca_expires_ms) - Date.now();
  if (validMs < CERTIFICATE_WARNING_MS) {
    const when = validMs > 0 ? `expires in ${duration(validMs)}` : "has expired";
    const next = "Renew it. The node loads the new files without a restart.";
    yield problem(validMs > 0 ? "warn" : "bad", `The certificate or CA of ${id} ${when}`, next);
  }
  const lost = [...data.links_down, ...(data.links_silent ?? [])];
  const cut = lost.filter((peer) => !down.includes(peer));
  if (cut.length) {
    const next = "Check the network between their peer ports, and their CLUSTER_SECRET.";
    yield problem("warn", `${id} is not connected to ${list(cut)}`, next);
  }
  // A cache node is normally full, because it evicts.
  for (const [resource, share] of Object.entries((role === "queue" && data.capacity) || {})) {
    if (share < FULL) continue;
    const title = `${id} has used ${percent(share)} of its ${resource} for messages`;
    const next = `A full node refuses sends. Drain or purge the largest queues, or add ${resource}.`;
    yield problem(
      share < 0.95 ? "warn" : "bad",
      title,
      next,
      link("queues", "", { sort: "ready" }),
    );
  }
  if (role === "lock" && data.disk && data.disk.free_bytes < 2 ** 28) {
    const next = "A full lock node refuses requests. Free some space, or enlarge the volume.";
    yield problem("warn", `${id} has only ${bytes(data.disk.free_bytes)} of disk space left`, next);
  }
  for (const [peer, lag] of Object.entries(data.peer_lag)) {
    if (lag < LAG_ENTRIES || down.includes(peer)) continue;
    const next = "It may be catching up after a restart. Otherwise check its disk and CPU.";
    yield problem("warn", `${peer} is ${number(lag)} log entries behind ${id}`, next);
  }
}

function* ofRole(role, nodes) {
  const reports = nodes.flatMap((node) => node.data ?? []);
  // A group has lost its leader only if none of the reachable nodes knows one.
  const leaderless = (reports[0]?.groups.leaderless ?? []).filter((group) =>
    reports.every(({ groups }) => groups.leaderless.includes(group)),
  );
  if (leaderless.length) {
    const isLock = role === "lock";
    const what = isLock ? "The lock nodes" : plural(leaderless.length, "queue partition");
    const fix = isLock ? "If they all run, use “dss doctor” to check for a split vote." : "";
    const next = `Their requests fail until a majority of the replicas elects one. ${fix}`;
    const href = link("raft", "", { group: leaderless[0] });
    yield problem("bad", `${what}: no leader`, next, href);
  }
  const short = sum(reports, ({ groups }) => groups.under_replicated);
  if (short && role === "queue") {
    const next = "Another failure may stop them. Restart or replace the missing queue node.";
    const href = link("queues", "", { tab: "ring" });
    yield problem("warn", `${plural(short, "partition")} with a missing replica`, next, href);
  }
  const recent = nodes.flatMap((node) =>
    node.data ? node.samples.slice(-LAST_MINUTE_SAMPLES) : [],
  );
  const share = sum(recent, (one) => one.errors) / sum(recent, (one) => one.requests);
  if (share > ERROR_SHARE) {
    const title = `${percent(share)} of the ${role} requests failed in the last minute`;
    yield problem("warn", title, "Look for a node that is down, full or overloaded.");
  }
}

/**
 * Returns the problems of the queues with the most dead letters and with the oldest messages.
 * `activity` has the `workers` and the `running` tasks of all queues. It and each queue have an
 * `error` if their details could not be read.
 */
export function* queueProblems(mostDead, oldest, activity) {
  const backlogs = oldest.filter((queue) => isBacklog(queue) && !isAtLimit(queue));
  for (const queue of backlogs.slice(0, QUEUES_MAX)) {
    const { name, oldest_ready_age_ms: age, ready, paused } = queue;
    const title = `${name}: ${plural(ready, "message")} waiting, the oldest for ${duration(age)}`;
    const [next, href = link("queues", name)] = backlogAdvice(queue, activity);
    yield problem(paused ? "info" : "warn", title, next, href);
  }
  if (backlogs.length > QUEUES_MAX) yield moreQueues("old messages", "age");
  const failed = [...mostDead.filter((queue) => queue.dead), ...oldest.filter(isFailures)];
  const unique = [...new Map(failed.map((queue) => [queue.name, queue])).values()];
  for (const { name, dead, dead_from_others: moved = 0 } of unique.slice(0, QUEUES_MAX)) {
    const origin = moved && !dead ? " from other queues" : "";
    const next = "See why they failed, fix the cause, and redrive them.";
    const href = link("queues", name, { tab: "dead" });
    yield problem("warn", `${name}: ${plural(dead + moved, "dead letter")}${origin}`, next, href);
  }
  if (unique.length > QUEUES_MAX) yield moreQueues("dead letters", "dead");
}

function moreQueues(what, sort) {
  const href = link("queues", "", { sort });
  return problem("info", `More queues have ${what}`, "The list of queues shows them.", href);
}

/** True for a dead-letter queue whose messages wait for an administrator, not for a consumer. */
const isFailures = (queue) =>
  !queue.consumers && queue.ready > 0 && queue.dead_from_others >= queue.ready;

export const isBacklog = (queue) => queue.oldest_ready_age_ms >= OLD_MS && !isFailures(queue);

/**
 * True if a limit causes the backlog. Messages are also throttled while the consumers are dead or
 * slow, but slots or tokens then go unused.
 */
const isAtLimit = (queue) =>
  !queue.error &&
  queue.throttled > 0 &&
  queue.consumers > 0 &&
  !queue.leaderless_partitions &&
  (queue.hasFreeConsumer || queue.demand <= recentlyLeased(queue)) &&
  !isStalled(queue, STALLED_MS);

/** Returns the recent peak, because a slot is free between each ack and the next receive. */
const recentlyLeased = ({ leased, samples = [] }) =>
  Math.max(leased, ...samples.filter((one) => one.ago_ms < OLD_MS).map((one) => one.leased));

/** True if the consumers have held messages for `ms` without acknowledging any. */
function isStalled({ samples = [], acked }, ms) {
  const start = samples.findLastIndex((one) => one.ago_ms >= ms);
  return start >= 0 && samples.slice(start).every((one) => one.leased && one.acked >= acked);
}

/** Returns the advice for a queue none of whose workers has started a task lately, or nothing. */
function hangingAdvice({ name }, { workers, running }) {
  const own = workers.filter((worker) => worker.queues.includes(name));
  if (!own.length || own.some(({ free }) => free !== 0)) return null;
  // A worker's slots may be held by the tasks of its other queues.
  const ids = new Set(own.map(({ id }) => id));
  const tasks = running.filter(({ worker }) => ids.has(worker));
  const isHere = tasks.every(({ queue }) => queue === name);
  const href = isHere ? link("queues", name, { tab: "workers" }) : link("workers");
  if (own.every(({ state }) => state === "blocked" || state === "unresponsive")) {
    return ["Its workers are blocked or unresponsive. See which tasks they hang in.", href];
  }
  const shortestMs = Math.min(...tasks.map(({ running_ms }) => running_ms));
  if (tasks.length < sum(own, ({ used }) => used) || !tasks.length || shortestMs < HANGING_MS)
    return null;
  const names = [...new Set(tasks.map((task) => shorten(task.name || "a message", 60)))];
  const shown =
    names.length > HANGING_NAMES_MAX ? [...names.slice(0, HANGING_NAMES_MAX), "others"] : names;
  const held = `Every slot has been held for at least ${duration(shortestMs)}, by ${list(shown)}.`;
  return [`${held} If these tasks hang, cancel them and give them a timeout.`, href];
}

/** Returns `[advice, link]`. Without a link, the problem leads to the queue's page. */
function backlogAdvice(queue, activity) {
  const { name, leaderless_partitions: leaderless, paused, consumers } = queue;
  if (leaderless) return ["The queue has no quorum. Restart the queue nodes that are down."];
  if (paused) return ["The queue is paused. Resume it to deliver them."];
  const error = queue.error ?? activity.error;
  if (error) return [`The cause is unknown, because a read has failed: ${sentence(error.message)}`];
  const hanging = hangingAdvice(queue, activity);
  if (hanging) return hanging;
  if (isStalled(queue, HANGING_MS)) {
    const text = `Its consumers have acknowledged nothing for over ${duration(HANGING_MS)}. Check whether they hang.`;
    return [text, link("queues", name, { tab: "workers" })];
  }
  return [
    consumers
      ? "Its consumers are not keeping up. Add more."
      : "The queue has no consumer. Start one.",
  ];
}

/** Returns the problems for the `overdue` schedules, the longest overdue first. */
export function* scheduleProblems(overdue, advice) {
  const sorted = overdue.toSorted((a, b) => a.next - b.next);
  for (const { queue, name, next, readAt } of sorted.slice(0, SCHEDULES_MAX)) {
    const title = `${queue}: the schedule ${shorten(name, 80)} is overdue by ${duration(readAt - next)}`;
    yield problem("warn", title, advice, link("schedules", "", { queue }));
  }
  if (sorted.length > SCHEDULES_MAX) {
    const next = "The list of schedules shows them.";
    yield problem("info", "More schedules are overdue", next, link("schedules"));
  }
}

/** Returns the locks with the longest waits in the wait-for graph. A standby's wait is normal. */
export function* lockProblems(edges) {
  const long = edges.filter((edge) => edge.waiting_ms >= LONG_WAIT_MS && !edge.campaign);
  long.sort((a, b) => b.waiting_ms - a.waiting_ms);
  const byLock = [...Map.groupBy(long, (edge) => edge.lock).values()];
  for (const [edge] of byLock.slice(0, LOCKS_MAX)) {
    const waiter = clientName(edge.waiter, edge.waiter_process);
    const holder = clientName(edge.holder, edge.holder_process);
    const title = `${waiter} has waited ${duration(edge.waiting_ms)} for ${edge.lock}`;
    const next = `It is blocked by ${holder}. Check whether that client is stuck.`;
    yield problem("warn", title, next, link("locks", edge.lock));
  }
  if (byLock.length > LOCKS_MAX) {
    const title = `${plural(byLock.length - LOCKS_MAX, "more lock")} with a long wait`;
    const next = "Look for a holder that blocks several of them.";
    yield problem("warn", title, next, link("locks", "", { waiting: true }));
  }
}
