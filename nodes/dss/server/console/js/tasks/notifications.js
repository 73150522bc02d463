// Updates the result of a task that is cancelled or rerun, like client/notifications.py.
// The queue nodes supply the keys and values (base/task_formats.py).

import { cache, path, queues, withRetries } from "../api.js";

const KEEP_PATTERN_BYTES = 256;

/** Returns the keys and queues of `notifications` that the token may not write. */
export function deniedTargets({ writes = [], notices = [] }, allows) {
  return [
    ...writes.map(({ key }) => key).filter((key) => !allows("cache.write", key)),
    ...notices.map(({ queue }) => queue).filter((queue) => !allows("queue.send", queue)),
  ];
}

/** Executes all notifications that the token may. Returns why one has failed, or nothing. */
export async function notify(notifications, allows) {
  const { writes = [], notices = [] } = notifications;
  const steps = [
    ...notices.filter(({ queue }) => allows("queue.send", queue)).map((one) => () => send(one)),
    ...writes.filter(({ key }) => allows("cache.write", key)).map((one) => () => write(one)),
  ];
  const results = await Promise.allSettled(steps.map(withRetries));
  if (deniedTargets(notifications, allows).length) return "this token may not store the result";
  return results.find((result) => result.reason)?.reason.message;
}

/** Calls `rerun`, and deletes the earlier result. Returns why that has failed, or nothing. */
export async function outdating(key, allows, rerun) {
  let failure;
  const attempt = (request) =>
    withRetries(request).catch((error) => {
      if (error.code !== "not_found" && error.status !== 412) failure = error.message;
    });
  if (key && !(allows("cache.read", key) && allows("cache.write", key))) {
    failure = "this token may not delete the result";
  }
  const earlier = key && !failure && (await attempt(() => cache.raw("cache:value", { key })));
  await rerun();
  if (earlier) await attempt(() => cache.delete("cache:value", { key }, ifUnchanged(earlier)));
  return failure;
}

// A proxy that compresses the response marks its ETag as weak, which If-Match never accepts.
const ifUnchanged = (response) => ({
  "If-Match": response.headers.get("ETag").replace(/^W\//, ""),
});

const send = ({ queue, message }) => queues.post(path`queues/${queue}/messages`, message);

async function write({ key, value, content_type, ttl_ms, keep_pattern }) {
  async function putIf(condition) {
    try {
      await cache.put(
        "cache:value",
        value,
        { key, ttl_ms },
        { "Content-Type": content_type, ...condition },
      );
      return true;
    } catch (error) {
      if (error.status !== 412) throw error;
      return false;
    }
  }
  while (!(await putIf({ "If-None-Match": "*" })) && keep_pattern != null) {
    const stored = await cache.raw("cache:value", { key }).catch((error) => {
      if (error.code !== "not_found") throw error;
    });
    if (!stored) continue;
    const start = new Uint8Array(await stored.arrayBuffer()).subarray(0, KEEP_PATTERN_BYTES);
    if (new RegExp(keep_pattern, "y").test(String.fromCharCode(...start))) return;
    if (await putIf(ifUnchanged(stored))) return;
  }
}
