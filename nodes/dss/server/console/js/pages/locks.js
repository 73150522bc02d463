// The list of held locks, and the wait-for graph.

import { locks, usePoll } from "../api.js";
import { ClusterContext } from "../cluster.js";
import {
  badge,
  Card,
  Choice,
  client,
  code,
  Empty,
  Header,
  Loaded,
  muted,
  nameLink,
  Pager,
  Search,
  Stats,
  Table,
} from "../components.js";
import { duration, number } from "../format.js";
import { html, useContext } from "../preact.js";
import { WaitGraph } from "./wait_graph.js";

const PAGE_SIZE = 50;
const heldBy = ({ holder, holders, process }) =>
  client(holders > 1 ? [holder, muted(` and ${holders - 1} more`)] : holder, process);
const COLUMNS = [
  ["Lock", ({ name }) => nameLink("locks", name)],
  ["Mode", ({ mode }) => badge(mode), "wide"],
  ["Held by", heldBy],
  ["Held for", ({ held_ms }) => duration(held_ms), "number wide"],
  ["Waiters", ({ waiting }) => (waiting ? badge(number(waiting), "warn") : muted(0)), "number"],
  ["Fencing token", ({ token }) => token, "number wide"],
];

export function Locks({ parameters: { prefix, waiting, cursor } }) {
  const query = { prefix, waiting, cursor, limit: PAGE_SIZE };
  const poll = usePoll(() => locks.get("locks", query), [query]);
  // A follower that is cut off from its leader does not know that its counts are out of date.
  const leader = useContext(ClusterContext).nodes.find(({ data }) => data?.leads_locks);
  const counts = leader?.data.counts ?? {};
  const detail = !leader && "Unknown without a leader";
  const filters = html`
    <${Search} label="Search by prefix" parameter="prefix" value=${prefix} />
    <${Choice} label="Filter" parameter="waiting" value=${waiting}
      options=${[[null, "All"], ["true", "With waiters"]]} />`;
  const empty =
    prefix || waiting
      ? html`<${Empty} title="No held lock matches">
          ${prefix && html`A free lock is not listed. See the history of ${nameLink("locks", prefix)}.`}
        <//>`
      : html`<${Empty} title="No lock is held">
          Acquire one with ${code('client.lock("name")')}, or run ${code("dss demo")}.
        <//>`;
  const page = ({ items, next }) => html`
    <${Table} columns=${COLUMNS} rows=${items} rowKey=${(lock) => lock.name} empty=${empty} />
    <${Pager} cursor=${cursor} next=${next} />`;
  const stats = [
    ["Locks held", number(counts.locks_held), detail],
    ["Waiters", number(counts.waiters), detail],
    ["Sessions", number(counts.sessions), detail],
  ];
  return html`
    <${Header} title="Locks" />
    <${Stats} items=${stats} />
    <${Card} title="Held locks" actions=${filters}><${Loaded} poll=${poll}>${page}<//><//>
    <${WaitGraph} prefix=${prefix} />`;
}
