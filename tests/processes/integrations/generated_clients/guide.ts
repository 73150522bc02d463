// The calls of the HTTP guide, with openapi-fetch and the types from openapi-typescript.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { paths } from "./dss.js";

function ok<T>({ data, error }: { data?: T; error?: unknown }): T {
  assert(data !== undefined, JSON.stringify(error));
  return data;
}

const [endpoint, name] = process.argv.slice(2);
const { nodes } = ok(await createClient<paths>({ baseUrl: endpoint }).GET("/v1/cluster"));
const [locks, queues, cache] = ["lock", "queue", "cache"].map((role) =>
  createClient<paths>({ baseUrl: nodes.find((node) => node.role === role)?.url }),
);
const params = { path: { name } };

const { session } = ok(await locks.POST("/v1/sessions", { body: { name: "billing" } }));
const ofSession = { params: { path: { session } } };
const acquire = async () =>
  ok(
    await locks.POST("/v1/locks/{name}/acquire", {
      params: { ...params, header: { "Idempotency-Key": randomUUID() } },
      body: { session, owner: "request-1", wait_ms: 5000 },
    }),
  ).token;
const broken = await acquire();
ok(await locks.POST("/v1/locks/{name}/break", { params, body: { tokens: [broken] } }));
const { revoked } = ok(await locks.POST("/v1/sessions/{session}/keepalive", ofSession));
assert.equal(revoked?.[0].token, broken);
const token = await acquire();
assert(ok(await locks.POST("/v1/locks/{name}/verify", { params, body: { token } })).valid);
const hold = { session, owner: "request-1", token };
ok(await locks.POST("/v1/locks/{name}/release", { params, body: hold }));
ok(await locks.DELETE("/v1/sessions/{session}", ofSession));

const queue = "/v1/queues/{name}";
ok(await queues.PATCH(queue, { params, body: { paused: true, max_deliveries: 3 } }));
const settings = ok(await queues.PATCH(queue, { params, body: { visibility_ms: 60_000 } }));
assert.deepEqual([settings.paused, settings.max_deliveries], [true, 3]);
ok(await queues.PATCH(queue, { params, body: { paused: false } }));
const message = { body: { order: 42 }, dedup_id: "order-42" };
ok(await queues.POST(`${queue}/messages`, { params, body: message }));
const peek = { ...params, query: { limit: 1, newest: true } };
assert.equal(ok(await queues.GET(`${queue}/messages`, { params: peek })).items.length, 1);
const { messages } = ok(await queues.POST(`${queue}/receive`, { params, body: { wait_ms: 5000 } }));
assert.deepEqual(messages[0].body, { order: 42 });
const settle = { params, body: { receipt: messages[0].receipt } };
ok(await queues.POST(`${queue}/extend`, settle));
ok(await queues.POST(`${queue}/ack`, settle));
assert.equal((await queues.POST(`${queue}/ack`, settle)).error?.code, "stale_receipt");

const path = { key: name };
const read = () => cache.GET("/v1/cache/{key}", { params: { path }, parseAs: "text" });
const write = (body: string, header: { "If-Match"?: string }) =>
  cache.PUT("/v1/cache/{key}", {
    params: { path, query: { ttl_ms: 60_000, tag: ["a", "b"] }, header },
    body,
    bodySerializer: (raw) => raw,
    headers: { "Content-Type": "text/plain" },
  });
assert.equal((await read()).error?.code, "not_found");
ok(await write("10", {}));
const { response } = await cache.HEAD("/v1/cache/{key}", { params: { path } });
const condition = { "If-Match": response.headers.get("ETag") ?? "" };
ok(await write("9", condition));
assert.equal((await write("8", condition)).error?.code, "precondition_failed");
assert.equal(ok(await read()), "9");

export function mistakes() {
  // @ts-expect-error: a setting of the wrong type
  queues.PATCH(queue, { params, body: { paused: "no" } });
  // @ts-expect-error: a number as text
  queues.GET(`${queue}/messages`, { params: { ...params, query: { limit: "1" } } });
  // @ts-expect-error: a required field is missing
  locks.POST("/v1/locks/{name}/acquire", { params, body: { wait_ms: 1 } });
}
