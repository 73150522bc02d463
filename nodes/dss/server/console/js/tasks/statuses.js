// Follows the statuses of tasks that no polled listing has.

import { forEachLimited, usePoll } from "../api.js";
import { useScope } from "../cluster.js";
import { useState } from "../preact.js";
import { statusOf } from "./operations.js";
import { isUnfinished, messageKey } from "./rows.js";

const POLL_MS = 3000;
/** A final state changes only by a redrive. */
const SETTLED_POLL_MS = 60000;
const CONCURRENT_READS = 5;
/** Those that were read longest ago come first, so each has its turn. */
const READS_PER_POLL = 50;

/**
 * Polls the statuses of messages, each given as `{queue, id}`. Returns the lookup of one. A change
 * of `generation` discards what is known. A failed read gives the state `unknown`, and a `problem`.
 */
export function useStatuses(messages, { generation, isPaused } = {}) {
  const allows = useScope();
  // The statuses outlast a change of `messages`, after which `usePoll` discards its data.
  const [known] = useState(() => new Map());
  const entryOf = (message) => {
    const entry = known.get(messageKey(message));
    return entry?.generation === generation ? entry : undefined;
  };
  const readAt = (message) => entryOf(message)?.at ?? 0;
  function isDue(message) {
    const { status, at } = entryOf(message) ?? {};
    const isFinal = status && !isUnfinished(status) && !status.problem;
    return (
      !(isFinal && at > Date.now() - SETTLED_POLL_MS) && allows("queue.describe", message.queue)
    );
  }
  async function load() {
    if (isPaused) return true;
    const wanted = new Set(messages.map(messageKey));
    for (const key of known.keys()) if (!wanted.has(key)) known.delete(key);
    const due = messages.filter(isDue).sort((a, b) => readAt(a) - readAt(b));
    await forEachLimited(due.slice(0, READS_PER_POLL), CONCURRENT_READS, async (message) => {
      const status = await statusOf(message).catch((error) => ({
        state: "unknown",
        problem: error.message,
      }));
      known.set(messageKey(message), { status, generation, at: Date.now() });
    });
    return true;
  }
  const { outdated } = usePoll(load, [messages.map(messageKey), generation, isPaused], POLL_MS);
  return (message) => {
    const { status, at } = entryOf(message) ?? {};
    const isLate = status && isUnfinished(status) && at <= outdated?.at;
    return isLate ? { state: "unknown", problem: "The response is late" } : status;
  };
}
