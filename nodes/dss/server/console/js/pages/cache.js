// The cache: its counters, its backing store, its keys, and one key's state on each node.

import { Action } from "../actions.js";
import { cache, firstFilledPage, fromEach, node as nodeApi, parseJson, usePoll } from "../api.js";
import { ClusterContext, unreadIds, withRole } from "../cluster.js";
import {
  badge,
  Card,
  code,
  Empty,
  Facts,
  failureBadge,
  Header,
  Loaded,
  MissingNodes,
  meter,
  muted,
  nameLink,
  Pager,
  Search,
  Stats,
  Table,
} from "../components.js";
import { bytes, duration, list, number, percent, plural, shorten, sum } from "../format.js";
import { html, useContext } from "../preact.js";

const PAGE_SIZE = 50;
/** Keys and values come from the backing store, so they are read less often. */
const STORE_POLL_MS = 15000;
const VALUE_CHARACTERS_MAX = 20000;
const MESI = {
  M: ["Modified", "warn", "This node wrote the value, and no other node caches it."],
  E: ["Exclusive", "info", "No other node caches the value."],
  S: ["Shared", "good", "This node has a copy, and others may too."],
  I: ["Invalid", "", "This node has no valid copy."],
};

const hitRatio = ({ hits, misses }) => percent(hits + misses ? hits / (hits + misses) : null);

function loadKeys(prefix, cursor) {
  const load = (after) => cache.get("cache:keys", { prefix, after, limit: PAGE_SIZE });
  return firstFilledPage(load, cursor, "keys");
}

function deleteKey(key) {
  const confirm = {
    title: `Delete ${key}?`,
    text: "The value is deleted from the backing store too.",
  };
  const run = (_, { cache }) => cache.delete("cache:value", { key }).then(() => `Deleted ${key}`);
  return html`<${Action} label="Delete" scope=${["cache.write", key]} tone="danger"
    confirm=${confirm} run=${run} />`;
}

async function deletePrefix(prefix, { cache, showProgress }) {
  let [count, kept, after] = [0, 0, ""];
  do {
    const request = { prefix, after, keep_control_state: true };
    const page = await cache.post("cache:delete-prefix", request);
    [count, kept, after] = [count + page.deleted, kept + (page.kept ?? 0), page.next];
    showProgress(`Deleted ${plural(count, "key")} so far…`);
  } while (after);
  const deleted = `Deleted ${plural(count, "key")}`;
  return kept ? `${deleted}, and kept ${plural(kept, "key")} with task state` : deleted;
}

const PAIR_STATES = {
  replicated: ["Replicated", "good"],
  alone: ["No standby", "warn"],
  single: ["Not paired yet", "warn"],
  no_primary: ["No primary", "bad"],
};
const SERVERS = [
  ["Server", ({ name }) => name],
  ["Role", ({ role }) => role],
  ["Keys", ({ keys }) => (keys === null ? muted("–") : number(keys)), "number"],
  ["Problem", ({ problem }) => muted(problem || "–"), "wide"],
];

function BackingStore({ nodes }) {
  const views = nodes.flatMap((node) => node.data?.store ?? []);
  // A node that is cut off from the store knows the least about it.
  const store = views.find((view) => view.reachable) ?? views[0];
  if (!store) return null;
  const { used_bytes: used, limit_bytes: limit, evicts, pair } = store;
  const size = limit && meter(used / limit, `${bytes(used)} of ${bytes(limit)}`, !evicts);
  const atLimit = evicts ? "Evicts values" : "Refuses writes";
  const facts = [
    ["Kind", store.kind],
    ["Status", store.reachable ? badge("Reachable", "good") : badge("Unreachable", "bad")],
    ["Error", store.error || null],
    ["Size", size || (used ? bytes(used) : null)],
    ["At the limit", limit ? atLimit : null],
    ["Pair", pair && badge(...(PAIR_STATES[pair.state] ?? [pair.state]))],
    ["Advice", pair?.advice || null],
  ];
  return html`<${Card} title="Backing store">
    <${Facts} items=${facts} />
    ${pair && html`<${Table} columns=${SERVERS} rows=${pair.servers} />`}
  <//>`;
}

export function CachePage({ parameters: { prefix, cursor } }) {
  const nodes = withRole(useContext(ClusterContext).nodes, "cache");
  const reports = nodes.flatMap((node) => node.data ?? []);
  const total = (name) => (reports.length ? sum(reports, ({ counts }) => counts[name]) : null);
  const [hits, misses] = [total("hits"), total("misses")];
  const stats = [
    ["Hit ratio", hitRatio({ hits, misses }), "since the nodes started"],
    ["Hits", number(hits), misses != null && `and ${number(misses)} misses`],
    ["Evictions", number(total("evictions"))],
    ["In memory", bytes(total("bytes")), reports.length > 0 && plural(total("keys"), "cache line")],
  ];
  const counted = (cell) => (node) => (node.data ? cell(node.data.counts) : muted("–"));
  const nodeColumns = [
    ["Node", ({ id, error }) => [id, " ", error && failureBadge(error)]],
    ["Hit ratio", counted(hitRatio), "number"],
    ["Evictions", counted(({ evictions }) => number(evictions)), "number"],
    ["Cache lines", counted(({ keys }) => number(keys)), "number"],
    ["Size", counted((counts) => bytes(counts.bytes)), "number wide"],
  ];
  const poll = usePoll(() => loadKeys(prefix, cursor), [prefix, cursor], STORE_POLL_MS);
  const confirm = {
    title: `Delete all keys that start with “${prefix}”?`,
    text: "This includes the keys on other pages. The values are deleted from the backing store too. Task state, such as results and revocations, is kept.",
  };
  const actions = html`
    <${Search} label="Search by prefix" parameter="prefix" value=${prefix} />
    <${Action} label="Delete by prefix" tone="danger" disabled=${!prefix} confirm=${confirm}
      scope=${["cache.write", prefix ?? ""]} run=${(_, context) => deletePrefix(prefix, context)} />`;
  const empty = html`<${Empty} title=${prefix ? "No key matches" : "The cache is empty"}>
    Store a value with ${code("dss cache set KEY VALUE")}, or run ${code("dss demo")}.
  <//>`;
  const keyColumns = [
    ["Key", (key) => nameLink("cache", key)],
    ["Action", deleteKey, "number"],
  ];
  const page = ({ keys, next }) => html`
    <${Table} columns=${keyColumns} rows=${[...keys].sort()} rowKey=${String} empty=${empty} />
    <${Pager} cursor=${cursor} next=${next} />`;
  return html`
    <${Header} title="Cache" />
    <${MissingNodes} ids=${unreadIds(nodes)} />
    <${Stats} items=${stats} />
    <${Card} title="Cache nodes"><${Table} columns=${nodeColumns} rows=${nodes} /><//>
    <${BackingStore} nodes=${nodes} />
    <${Card} title="Keys" actions=${actions}><${Loaded} poll=${poll}>${page}<//><//>`;
}

const TAG_STATES_MAX = 16;

/** Peeks at a value. While a link between cache nodes is cut, this visits the homes in turn. */
async function peek(key) {
  const query = { key, peek: true, tag_state: [] };
  for (let target = cache; ; ) {
    try {
      return await target.raw("cache:value", query);
    } catch (error) {
      const { home, tag_check: check } = error.problem ?? {};
      if (query.tag_state.length === TAG_STATES_MAX) throw error;
      if (check) query.tag_state.push((await nodeApi(home).post("cache:check-tag", check)).state);
      else if (home && target === cache) target = nodeApi(home);
      else throw error;
    }
  }
}

async function loadValue(key) {
  const response = await peek(key).catch((error) => {
    if (error.code !== "not_found") throw error;
  });
  if (!response) return {};
  const type = response.headers.get("Content-Type");
  const ttlMs = response.headers.get("DSS-TTL-MS");
  const data = await response.arrayBuffer();
  let text = "This value is binary.";
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(data);
    text = JSON.stringify(parseJson(text), null, 2);
  } catch {
    // The value is not JSON, or not text.
  }
  const expiresAt = ttlMs && Date.now() + Number(ttlMs);
  return { type, size: data.byteLength, expiresAt, text: shorten(text, VALUE_CHARACTERS_MAX) };
}

const mesi = ({ state }) => MESI[state] ?? ["In transition", "", "A request is in progress."];
const LINES = [
  ["Node", ({ id, data }) => [id, " ", data?.home === id && badge("Home")]],
  ["State", ({ data, error }) => (data ? badge(...mesi(data)) : failureBadge(error))],
  ["Meaning", ({ data, error }) => muted(data ? mesi(data)[2] : error.message), "wide"],
  ["Version", ({ data }) => data?.version || muted("–"), "number"],
];

export function CacheKey({ name: key }) {
  const nodes = withRole(useContext(ClusterContext).nodes, "cache");
  const lines = usePoll(() => fromEach(nodes, (api) => api.get("cache:line", { key })), [key]);
  const value = usePoll(() => loadValue(key), [key], STORE_POLL_MS);
  const states = (rows) => {
    const home = rows.find(({ id, data }) => data?.home === id)?.data;
    const copies = home
      ? [
          ["Owner", home.owner || null],
          ["Sharers", list(home.sharers ?? []) || null],
        ]
      : [["Owner and sharers", "Unknown, because the key's home could not be read"]];
    return html`<${Table} columns=${LINES} rows=${rows} /><${Facts} items=${copies} />`;
  };
  const facts = ({ type, size, expiresAt }) => [
    ["Content type", type],
    ["Size", bytes(size)],
    ["Expires", expiresAt ? `in ${duration(Math.max(0, expiresAt - Date.now()))}` : "Never"],
  ];
  const content = ({ text, ...about }) =>
    text === undefined
      ? html`<${Empty} title="The key has no value">It was never set, has expired or was deleted.<//>`
      : html`<${Facts} items=${facts(about)} /><pre>${text}</pre>`;
  return html`
    <${Header} title=${key} parent=${["cache", "Cache"]}>${deleteKey(key)}<//>
    <${Card} title="MESI state on each node" note="Viewing a key does not change its state.">
      <${Loaded} poll=${lines}>${states}<//>
    <//>
    <${Card} title="Value"><${Loaded} poll=${value}>${content}<//><//>`;
}
