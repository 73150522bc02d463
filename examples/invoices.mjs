// Write invoices from a queue while holding a lock, with only the HTTP API and Node.js 18 or newer.
//
// Of several instances, only the holder of the lock "ledger" consumes. An instance exits with code 1
// if it may have lost the lock. Without --follow, it also exits once the queue is empty.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const ENDPOINTS = process.env.DSS_ENDPOINTS ?? "http://127.0.0.1:8001,http://127.0.0.1:8002";
const TOKEN = process.env.DSS_TOKEN;
const TTL_MS = 10_000;
const TIMEOUT_MS = 2_000;
const RETRY_MS = 15_000;

/** Send a request, and retry it on the other nodes. Return the body, even that of a 4xx error. */
async function call(urls, method, path, body, headers = {}) {
  const deadline = performance.now() + RETRY_MS;
  for (;;) {
    let failure;
    try {
      const response = await fetch(`${urls[0]}/v1${path}`, {
        method,
        headers: { ...headers, ...(TOKEN && { Authorization: `Bearer ${TOKEN}` }) },
        body: body && JSON.stringify(body),
        signal: AbortSignal.timeout((body?.wait_ms ?? 0) + TIMEOUT_MS),
      });
      if (response.status < 500 && response.status !== 429) return await response.json();
      failure = await response.text();
    } catch (error) {
      failure = error.message;
    }
    // The outcome may be unknown, so every request in this program is safe to repeat.
    if (performance.now() > deadline) throw new Error(`${method} ${path} failed: ${failure}`);
    urls.push(urls.shift());
    await sleep(100);
  }
}

/** Throw if a response is an error, unless its code is the expected one. */
function check(response, expected) {
  if (response.code && response.code !== expected) throw new Error(response.detail);
  return response;
}

const { nodes } = check(await call(ENDPOINTS.split(","), "GET", "/cluster"));
const urlsOf = (role) => nodes.filter((node) => node.role === role).map((node) => node.url);
const locks = urlsOf("lock");
const queues = urlsOf("queue");

/** Send a write to the lock nodes, which execute it once however often it is retried. */
const writeOnce = (path, body) =>
  call(locks, "POST", path, body, { "Idempotency-Key": randomUUID() });

let safeUntil = performance.now() + TTL_MS * 0.999;
const { session } = check(await writeOnce("/sessions", { ttl_ms: TTL_MS, name: "invoices" }));
let token;

/** Renew the session, and check that no administrator has broken the lock. */
async function keepAlive() {
  for (;;) {
    await sleep(TTL_MS / 4);
    const sent = performance.now();
    check(await call(locks, "POST", `/sessions/${session}/keepalive`));
    if (token && !check(await call(locks, "POST", "/locks/ledger/verify", { token })).valid) {
      throw new Error("the lock was broken");
    }
    safeUntil = sent + TTL_MS * 0.999;
  }
}

async function writeInvoices() {
  while (!token) {
    const grant = await writeOnce("/locks/ledger/acquire", { session, wait_ms: 5_000 });
    token = check(grant, "lock_timeout").token;
  }
  check(await call(queues, "PATCH", "/queues/invoices", { visibility_ms: 30_000 }));
  for (;;) {
    const received = await call(queues, "POST", "/queues/invoices/receive", { wait_ms: 1_000 });
    const [message] = check(received).messages;
    if (!message && process.argv.includes("--follow")) continue;
    if (!message) return;
    if (performance.now() > safeUntil) throw new Error("the session may have expired");

    // The work goes here. A real ledger would reject a token smaller than the largest it has seen.
    console.log(`invoice for ${JSON.stringify(message.body)} with fencing token ${token}`);

    // A stale receipt means that an earlier attempt succeeded, or that the message is redelivered.
    const { receipt } = message;
    check(await call(queues, "POST", "/queues/invoices/ack", { receipt }), "stale_receipt");
  }
}

try {
  await Promise.race([keepAlive(), writeInvoices()]);
  await call(locks, "DELETE", `/sessions/${session}`); // releases the lock
  process.exit(0);
} catch (error) {
  console.error(error.message);
  process.exit(1); // stops the work at once; the session expires by its TTL
}
