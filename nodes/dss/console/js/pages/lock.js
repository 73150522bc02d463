// One lock: its holders, waiters and history.

import { Action, field } from "../actions.js";
import { locks, path, usePoll } from "../api.js";
import { badge, Card, Empty, Header, Loaded, muted, nameLink, Table } from "../components.js";
import { ago, duration, list, plural } from "../format.js";
import { html } from "../preact.js";
import { WaitGraph } from "./wait_graph.js";

const HOLDERS = [
  ["Holder", ({ label }) => html`<strong>${label}</strong>`],
  ["Held for", ({ held_ms }) => duration(held_ms), "number"],
  ["Fencing token", ({ token }) => token, "number wide"],
  [
    "Itself waits for",
    ({ waits_for: names }) =>
      names.length ? names.map((name) => html`<div>${nameLink("locks", name)}</div>`) : muted("–"),
  ],
];
const WAITERS = [
  ["Position", ({ position }) => position, "wide"],
  ["Waiter", ({ label }) => label],
  ["Mode", ({ mode }) => badge(mode), "wide"],
  ["Blocked by", ({ blocked_by }) => list(blocked_by)],
  ["Waiting for", ({ waiting_ms }) => duration(waiting_ms), "number"],
];
const HISTORY = [
  ["Holder", ({ holder }) => holder],
  ["Fencing token", ({ token }) => token, "number wide"],
  ["Granted", ({ granted_ago_ms }) => ago(granted_ago_ms), "number wide"],
  ["Held for", ({ held_ms }) => duration(held_ms), "number"],
  ["Ended", ({ ended }) => ended ?? badge("Still held", "info")],
];

export function Lock({ name }) {
  const route = path`locks/${name}`;
  const poll = usePoll(
    () => Promise.all([locks.get(`${route}/explain`), locks.get(`${route}/history`)]),
    [name],
  );
  const lock = poll.data?.[0];
  const waits = usePoll(() => locks.get("locks:waits"), []).data;
  const confirm = {
    title: `Force-release ${name}?`,
    text:
      "The current holder loses the lock, and the next waiter gets it. The former holder " +
      "may still be working: only a fencing token keeps it from writing.",
    fields: field("Reason, for the lock's history", "reason", { required: true, maxlength: 200 }),
  };
  async function release({ reason }) {
    const { broken } = await locks.delete(route, { reason });
    return `Released ${name} from ${list(broken.map(({ holder }) => holder))}`;
  }
  const page = ([{ holders, waiters, waiting }, history]) => html`
    <${Card} title="Holders">
      <${Table} columns=${HOLDERS} rows=${holders} empty=${html`<${Empty} title="The lock is free" />`} />
    <//>
    <${Card} title="Waiters" note=${waiting > waiters.length && `The first of ${plural(waiting, "waiter")}`}>
      <${Table} columns=${WAITERS} rows=${waiters} empty=${html`<${Empty} title="No client is waiting" />`} />
    <//>
    ${waiting > 0 && html`<${WaitGraph} waits=${waits} lock=${name} />`}
    <${Card} title="History" note="The most recent holders, newest first">
      <${Table} columns=${HISTORY} rows=${history.items} empty=${html`<${Empty} title="No recent holder" />`} />
    <//>`;
  return html`
    <${Header} title=${name} parent=${["locks", "Locks"]}
      badges=${lock && badge(lock.mode ?? "free", lock.mode ? "info" : "good")}>
      <${Action} label="Force-release" needs="admin" tone="danger" confirm=${confirm} run=${release}
        scope=${["lock.break", name]} disabled=${!lock?.holders.length} />
    <//>
    <${Loaded} poll=${poll}>${page}<//>`;
}
