// Write invoices from a queue while holding a lock, with only the HTTP API and Node.js 18 or newer.
//
// Of several instances, only the holder of the lock "ledger" consumes. An instance exits with code 1
// if it may have lost the lock. Without --follow, it also exits once the queue is empty.

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

const ENDPOINTS = process.env.DSS_ENDPOINTS ?? "http://127.0.0.1:8001,http://127.0.0.1:8002";
const HEADERS = {
  "Content-Type": "application/json",
  "DSS-Client-Process": `${encodeURIComponent(hostname())}:${process.pid}`,
  ...(process.env.DSS_TOKEN && { Authorization: `Bearer ${process.env.DSS_TOKEN}` }),
};
const TTL_MS = 15_000;
const VISIBILITY_MS = 10_000;
const TIMEOUT_MS = 2_000; // without a timeout, a frozen node would block a request for minutes
const RETRY_MS = 30_000;
const REVOKED_MAX = 16;

/** Send a request, and retry it on the other nodes. Return the body, even that of a 4xx error. */
async function call(urls, method, path, body, headers = {}) {
  const deadline = performance.now() + RETRY_MS;
  for (;;) {
    const [url] = urls;
    let failure;
    try {
      const response = await fetch(`${url}/v1${path}`, {
        method,
        headers: { ...HEADERS, ...headers },
        body: body && JSON.stringify(body),
        signal: AbortSignal.timeout((body?.wait_ms ?? 0) + TIMEOUT_MS),
      });
      if (response.status < 500 && response.status !== 429) return await response.json();
      failure = await response.json();
    } catch (error) {
      failure = { detail: error.message };
    }
    // The outcome may be unknown, so every request in this program is safe to repeat.
    if (performance.now() > deadline) throw new Error(`${method} ${path}: ${failure.detail}`);
    if (urls[0] === url) urls.push(urls.shift()); // unless a concurrent request has moved on
    await sleep(failure.retry_after_ms ?? 100);
  }
}

/** Throw if a response is an error, unless its code is the expected one. */
function check(response, expected) {
  if (response.code && response.code !== expected) throw new Error(response.detail);
  return response;
}

/** Exit at once, which stops the work. The session then expires by its TTL. */
function fail(error) {
  console.error(error.message);
  process.exit(1);
}

// Any node lists the nodes of every role.
const { nodes } = await call(ENDPOINTS.split(","), "GET", "/cluster").then(check).catch(fail);
const urlsOf = (role) => nodes.filter((node) => node.role === role).map((node) => node.url);
const locks = urlsOf("lock");
const queues = urlsOf("queue");

/** Send a write to the lock nodes, which execute it once however often it is retried. */
const writeOnce = (path, body) =>
  call(locks, "POST", path, body, { "Idempotency-Key": randomUUID() });

let session;
let token;
let safeUntil;
let stopping = false;

/** Record that the session lasts for its TTL, less clock drift, from the time `sent`. */
function renewed(sent) {
  safeUntil = sent + TTL_MS * 0.999;
}

function checkSession() {
  if (performance.now() > safeUntil) fail(new Error("the session may have expired"));
}

/** Return whether an administrator has broken the lock, given a keepalive's `revoked`. */
async function isRevoked(revoked) {
  if (!token) return false;
  // The list is absent before a cluster's upgrade is complete, and a full list may omit the lock.
  if (revoked && revoked.length < REVOKED_MAX) return revoked.some((one) => one.token === token);
  return !check(await call(locks, "POST", "/locks/ledger/verify", { token })).valid;
}

async function keepAlive() {
  for (;;) {
    await sleep(TTL_MS / 6);
    const sent = performance.now();
    const { revoked } = check(await call(locks, "POST", `/sessions/${session}/keepalive`));
    if (await isRevoked(revoked)) throw new Error("the lock was broken");
    renewed(sent);
  }
}

/** Do the work. A real ledger would reject a token smaller than the largest that it has seen. */
async function writeInvoice(body) {
  if (!Number.isInteger(body?.order)) throw new Error("the message has no order number");
  console.log(`invoice for ${JSON.stringify(body)} with fencing token ${token}`);
}

/** Process a message, and acknowledge it or report the failure. It may be delivered again. */
async function handle({ id, body, receipt }) {
  const [action, more] = await writeInvoice(body).then(
    () => ["ack", {}],
    (error) => ["nack", { reason: error.message, delay_ms: 5_000 }],
  );
  const result = await call(queues, "POST", `/queues/invoices/${action}`, { receipt, ...more });
  // Either an earlier attempt succeeded and its response was lost, or the lease has expired.
  if (check(result, "stale_receipt").code) console.error(`message ${id}: stale receipt`);
}

async function consume() {
  while (!token && !stopping) {
    const grant = await writeOnce("/locks/ledger/acquire", { session, wait_ms: 5_000 });
    token = check(grant, "lock_timeout").token;
  }
  check(await call(queues, "PATCH", "/queues/invoices", {})); // creates the queue if it is missing
  while (!stopping) {
    // If the response is lost, its message is redelivered after the visibility timeout.
    const options = { wait_ms: 1_000, visibility_ms: VISIBILITY_MS };
    const { messages } = check(await call(queues, "POST", "/queues/invoices/receive", options));
    checkSession(); // the process may have been paused, so that no timer has run
    if (messages.length) await handle(messages[0]);
    else if (!process.argv.includes("--follow")) return;
  }
}

for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => (stopping = true));

try {
  renewed(performance.now());
  ({ session } = check(await writeOnce("/sessions", { ttl_ms: TTL_MS, name: "invoices" })));
  setInterval(checkSession, 100);
  await Promise.race([keepAlive(), consume()]);
  await call(locks, "DELETE", `/sessions/${session}`); // releases the lock
  process.exit(0);
} catch (error) {
  fail(error);
}
