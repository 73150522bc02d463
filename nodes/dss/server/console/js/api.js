// Requests to the cluster, which the serving node forwards (api/http_server/console_proxy.py).

import { useEffect, useState } from "./preact.js";

export const POLL_MS = 3000;
const READ_TIMEOUT_MS = 12000;
const EMPTY_PAGES_MAX = 20;
const RETRY_MS = 15000;
const RETRY_BACKOFF_MS = 500;
const TOKEN_KEY = "dss-token";

/** Emits `refresh` when the data may have changed, and `unauthenticated` for a 401 response. */
export const events = new EventTarget();

export class ApiError extends Error {
  /** `status` is 0 if the serving node did not respond. */
  constructor(status, code, message, problem = {}) {
    super(message);
    this.problem = problem;
    this.status = status;
    this.code = code;
  }
}

/** The token stays in this tab's session storage, and is sent only in a header. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (value) => sessionStorage.setItem(TOKEN_KEY, value),
  clear: () => sessionStorage.removeItem(TOKEN_KEY),
};

/** A template tag that percent-encodes the values in a path. */
export function path(strings, ...values) {
  return String.raw(strings, ...values.map(encodeURIComponent));
}

/** Returns `?a=1&b=2` for the parameters that are not null or undefined. An array repeats. */
export function queryString(parameters = {}) {
  const pairs = Object.entries(parameters).filter(([, value]) => value != null);
  const text = pairs
    .flatMap(([name, value]) => [value].flat().map((one) => path`${name}=${one}`))
    .join("&");
  return text && `?${text}`;
}

/** Parses JSON. Where the browser allows it, integers beyond 2^53 keep all their digits. */
export function parseJson(text) {
  return JSON.parse(text, (_, value, context) =>
    Math.abs(typeof value === "number" && value) > Number.MAX_SAFE_INTEGER && JSON.rawJSON
      ? JSON.rawJSON(context.source)
      : value,
  );
}

async function send(method, url, body, more) {
  const headers = {};
  if (token.get()) headers.Authorization = `Bearer ${token.get()}`;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  Object.assign(headers, more);
  const signal = method === "GET" ? AbortSignal.timeout(READ_TIMEOUT_MS) : undefined;
  let response;
  try {
    response = await fetch(url, { method, headers, body, signal });
  } catch {
    const outcome = method === "GET" ? "" : " The request may or may not have taken effect.";
    throw new ApiError(0, "offline", `The node that serves this page does not respond.${outcome}`);
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  if (response.status === 401) events.dispatchEvent(new Event("unauthenticated"));
  const detail = problem.detail ?? `The server responded with status ${response.status}.`;
  throw new ApiError(response.status, problem.code, detail, problem);
}

function client(target) {
  const url = (route, query) => `api/${target}/v1/${route}${queryString(query)}`;
  const json = async (response) => parseJson((await response.text()) || "null");
  const write = (method) => async (route, body, query, headers) => {
    const text = typeof body === "object" ? JSON.stringify(body) : body;
    return json(await send(method, url(route, query), text, headers));
  };
  return {
    raw: (route, query) => send("GET", url(route, query)),
    get: async (route, query) => json(await send("GET", url(route, query))),
    post: write("POST"),
    put: write("PUT"),
    patch: write("PATCH"),
    delete: (route, query, headers) => write("DELETE")(route, undefined, query, headers),
  };
}

export const anyNode = client("roles/any");
export const locks = client("roles/lock");
export const queues = client("roles/queue");
export const cache = client("roles/cache");
export const node = (id) => client(path`nodes/${id}`);

/**
 * Returns the first page from `cursor` on whose list `field` is not empty. A filtered listing
 * searches in bounded steps, so it can return empty pages before its end.
 */
export async function firstFilledPage(load, cursor, field = "items") {
  let page = await load(cursor);
  for (let more = EMPTY_PAGES_MAX; more && page.next && !page[field].length; more--) {
    page = await load(page.next);
  }
  return page;
}

/** Retries an idempotent request for long enough to outlast a failover. */
export async function withRetries(request) {
  const deadline = performance.now() + RETRY_MS;
  while (true) {
    try {
      return await request();
    } catch (error) {
      const isTransient = error.status === 0 || error.status === 429 || error.status >= 500;
      if (!isTransient || performance.now() >= deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_BACKOFF_MS));
  }
}

/** Calls `work` for the items in their order, with at most `concurrency` calls at once. */
export async function forEachLimited(items, concurrency, work) {
  const shared = items.values();
  async function consume() {
    for (const item of shared) await work(item);
  }
  await Promise.all(Array.from({ length: concurrency }, consume));
}

/** Calls `load` for each node, and returns `{...node, data, error}` for each. */
export function fromEach(nodes, load) {
  return Promise.all(
    nodes.map((one) =>
      load(node(one.id), one).then(
        (data) => ({ ...one, data }),
        (error) => ({ ...one, error }),
      ),
    ),
  );
}

/**
 * Calls `load(previousData)` now, at an interval, and after each action. A hidden tab sends no
 * requests. Returns `{data, error}`; after an error, `data` is the last good result. A change of
 * `dependencies` discards the data.
 */
export function usePoll(load, dependencies, intervalMs = POLL_MS) {
  const key = JSON.stringify(dependencies);
  const [state, setState] = useState({});
  useEffect(() => {
    let data;
    let timer;
    let generation = 0;
    async function poll() {
      clearTimeout(timer);
      if (document.hidden && data) return;
      const own = ++generation;
      const result = await load(data).then(
        (loaded) => ({ data: loaded }),
        (error) => ({ data, error }),
      );
      if (own !== generation) return;
      data = result.data;
      setState({ key, ...result });
      // A retry after a 403 would only add denials to the audit log.
      if (result.error?.status !== 403) timer = setTimeout(poll, intervalMs);
    }
    poll();
    events.addEventListener("refresh", poll);
    document.addEventListener("visibilitychange", poll);
    return () => {
      generation++;
      clearTimeout(timer);
      events.removeEventListener("refresh", poll);
      document.removeEventListener("visibilitychange", poll);
    };
  }, [key, intervalMs]);
  return state.key === key ? state : {};
}
