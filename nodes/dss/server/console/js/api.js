// Requests to the cluster, which the serving node forwards (api/http_server/console_proxy.py).

import { useEffect, useRef, useState } from "./preact.js";

export const POLL_MS = 3000;
const READ_TIMEOUT_MS = 12000;
/** Polled data is outdated once its next read has taken this long. */
const LATE_MS = 5000;
/** The same for data that is already old, as after a hidden tab. It only avoids a flicker. */
const OLD_LATE_MS = 300;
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

/** True unless the nodes have rejected the request, so that a retry may succeed. */
export const isTransient = ({ status }) => !status || status === 429 || status >= 500;

/** True if the serving node has found the requested node to be down or cut off. */
export const isUnreachable = (error) => error?.code === "node_unreachable";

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
  const sentToken = token.get();
  if (sentToken) headers.Authorization = `Bearer ${sentToken}`;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  Object.assign(headers, more);
  const signal = method === "GET" ? AbortSignal.timeout(READ_TIMEOUT_MS) : undefined;
  let response;
  try {
    response = await fetch(url, { method, headers, body, signal });
    await response.clone().arrayBuffer(); // The connection can also break during the body.
  } catch {
    const outcome = method === "GET" ? "" : " The request may or may not have taken effect.";
    throw new ApiError(0, "offline", `The node that serves this page does not respond.${outcome}`);
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  // A late response to the previous token must not sign out the current one.
  if (response.status === 401 && sentToken === token.get()) {
    events.dispatchEvent(new Event("unauthenticated"));
  }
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
      const mayRetry = error instanceof ApiError && isTransient(error);
      if (!mayRetry || performance.now() >= deadline) throw error;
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

/**
 * Calls `load` for each node, and returns `{...node, data, error}` for each. Throws if all calls
 * fail, or if the serving node does not respond, which says nothing about the others.
 */
export async function fromEach(nodes, load) {
  const results = await Promise.all(
    nodes.map((one) =>
      load(node(one.id), one).then(
        (data) => ({ ...one, data, error: undefined }),
        (error) => ({ ...one, data: undefined, error }),
      ),
    ),
  );
  const errors = results.flatMap(({ error }) => error ?? []);
  const offline = errors.find(({ status }) => status === 0);
  if (offline || (errors.length && errors.length === results.length)) throw offline ?? errors[0];
  return results;
}

/**
 * Calls `load(previousData)` now, at an interval, and after each action. A hidden tab sends no
 * requests. A change of `dependencies` discards the data. Returns:
 *
 *   data      the result, but only while it is current
 *   error     why the latest read has failed
 *   outdated  `{data, at}`: the last result and its time, while the next read is late or has failed
 *
 * Render it with `Loaded`, which reports the error and marks outdated data. Without `data`, the
 * state is unknown: never substitute an empty list or zero, and never catch an error in `load` to
 * return one.
 */
export function usePoll(load, dependencies, intervalMs = POLL_MS) {
  const key = JSON.stringify(dependencies);
  const [state, setState] = useState({});
  const latest = useRef();
  latest.current = { load, intervalMs };
  useEffect(() => {
    let last;
    let pollTimer;
    let lateTimer;
    let generation = 0;
    function markLate() {
      setState((shown) => (shown.data ? { key, outdated: last } : shown));
    }
    async function poll() {
      clearTimeout(pollTimer);
      if (document.hidden && last) return;
      const own = ++generation;
      if (last) {
        const isOld = Date.now() - last.at > latest.current.intervalMs + LATE_MS;
        lateTimer ??= setTimeout(markLate, isOld ? OLD_LATE_MS : LATE_MS);
      }
      const { data, error } = await latest.current.load(last?.data).then(
        (loaded) => ({ data: loaded }),
        (failure) => ({ error: failure }),
      );
      if (own !== generation) return;
      clearTimeout(lateTimer);
      lateTimer = undefined;
      if (!error) last = { data, at: Date.now() };
      else if (!isTransient(error)) last = undefined; // The data is gone, or no longer permitted.
      setState(error ? { key, error, outdated: last } : { key, data });
      // A retry after a 403 would only add denials to the audit log.
      if (error?.status !== 403) pollTimer = setTimeout(poll, latest.current.intervalMs);
    }
    poll();
    events.addEventListener("refresh", poll);
    document.addEventListener("visibilitychange", poll);
    return () => {
      generation++;
      clearTimeout(pollTimer);
      clearTimeout(lateTimer);
      events.removeEventListener("refresh", poll);
      document.removeEventListener("visibilitychange", poll);
    };
  }, [key]);
  return state.key === key ? state : {};
}
