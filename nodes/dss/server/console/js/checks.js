// The overview's checks of the workload. Each is polled on its own, so one failure hides no other.

import { locks, path, queues, usePoll } from "./api.js";
import { ClusterContext, useListingScope, withRole } from "./cluster.js";
import { plural } from "./format.js";
import {
  isOverdue,
  loadDeclared,
  loadStored,
  PREFIX as MARKER_PREFIX,
  OVERDUE_MS,
} from "./pages/schedules.js";
import { useContext } from "./preact.js";
import { isBacklog, lockProblems, queueProblems, scheduleProblems, unknown } from "./problems.js";

const WORKLOAD_POLL_MS = 10000;
/** A listing of the schedules reads many cache keys, or all partitions. */
const SCHEDULES_POLL_MS = 30000;

/** Adds what shows whether a backlog is due to a limit, to slow consumers or to hanging ones. */
async function withActivity(queue) {
  if (!queue.consumers || !isBacklog(queue)) return queue;
  const get = (part) => queues.get(path`queues/${queue.name}/${part}`);
  try {
    const { items } = queue.throttled && queue.demand > queue.leased ? await get("consumers") : {};
    const { samples } = queue.demand ? await get("history") : {};
    return { ...queue, samples, hasFreeConsumer: items?.some((one) => one.waiting) };
  } catch (error) {
    return { ...queue, error };
  }
}

async function loadActivity(allows) {
  const [workers, running] = await Promise.all([
    queues.get("queues:workers"),
    allows("queue.peek") ? queues.get("queues:running") : { items: [] },
  ]);
  return { workers: workers.items, running: running.items };
}

async function checkQueues(allows) {
  const worst = (sort, limit) => queues.get("queues", { sort, limit });
  // Dead-letter and limited queues have the oldest messages, and must not hide other backlogs.
  const [dead, old] = await Promise.all([worst("dead", 20), worst("age", 50)]);
  const oldest = await Promise.all(old.items.map(withActivity));
  const activity =
    oldest.some(isBacklog) && (await loadActivity(allows).catch((error) => ({ error })));
  return { problems: [...queueProblems(dead.items, oldest, activity)] };
}

async function checkLocks() {
  const { edges } = await locks.get("locks:waits");
  return { problems: [...lockProblems(edges)] };
}

async function checkDeclaredSchedules(previous) {
  const listing = await loadDeclared(MARKER_PREFIX, previous?.listing);
  const advice = "No worker has sent its run. Start a worker that has it, or forget the schedule.";
  const problems = [...scheduleProblems(listing.rows.filter(isOverdue), advice)];
  if (listing.isCut) {
    const title = `Only ${plural(listing.rows.length, "schedule")} of workers were checked`;
    problems.push({ tone: "info", title, next: "Run “dss queue schedules” to check all of them." });
  }
  return { problems, listing, isUnfinished: !listing.isCut && !listing.isScanned };
}

async function checkStoredSchedules() {
  const { rows } = await loadStored({ due_by_ms: Date.now() - OVERDUE_MS });
  const advice =
    "Its run cannot be sent. Check whether the queue is full, and read the nodes' logs.";
  return { problems: [...scheduleProblems(rows, advice)] };
}

/** Polls `check` if it `applies`. A check that has failed or is late is itself a problem. */
function useCheck(what, applies, check, intervalMs) {
  const load = async (previous) => (applies ? check(previous) : { problems: [] });
  const { data, error, outdated } = usePoll(load, [applies], intervalMs);
  if (error || outdated) return { problems: [unknown(what, error)] };
  return { problems: data?.problems ?? [], pending: (!data || data.isUnfinished) && what };
}

/** Returns the `problems` found so far, and the subjects whose first check is `pending`. */
export function useChecks() {
  const { nodes } = useContext(ClusterContext);
  const allows = useListingScope();
  const mayRead = (role, ...scope) => withRole(nodes, role).length > 0 && allows(...scope);
  const hasQueues = mayRead("queue", "queue.describe");
  const hasMarkers = mayRead("cache", "cache.read", MARKER_PREFIX);
  const checks = [
    useCheck("the queues", hasQueues, () => checkQueues(allows), WORKLOAD_POLL_MS),
    useCheck("the locks", mayRead("lock", "lock.read"), checkLocks, WORKLOAD_POLL_MS),
    useCheck("the workers' schedules", hasMarkers, checkDeclaredSchedules, SCHEDULES_POLL_MS),
    useCheck("the stored schedules", hasQueues, checkStoredSchedules, SCHEDULES_POLL_MS),
  ];
  return {
    problems: checks.flatMap(({ problems }) => problems),
    pending: checks.flatMap(({ pending }) => pending || []),
  };
}
