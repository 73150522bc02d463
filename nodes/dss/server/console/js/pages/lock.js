// One lock: its holders, waiters and history.

import { Action, field } from "../actions.js";
import { locks, path, usePoll } from "../api.js";
import {
  badge,
  Card,
  client,
  Empty,
  Header,
  Loaded,
  muted,
  nameLink,
  Table,
} from "../components.js";
import { ago, clientName, duration, list, plural } from "../format.js";
import { html } from "../preact.js";
import { WaitGraph } from "./wait_graph.js";

const HOLDERS_NAMED_MAX = 5;
const HOLDERS = [
  ["Holder", ({ label, process }) => html`<strong>${client(label, process)}</strong>`],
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
  ["Waiter", ({ label, process }) => client(label, process)],
  ["Mode", ({ mode, campaign }) => badge(campaign ? "standby" : mode), "wide"],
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

/** Force-releases the lock from `holders` only, even if another client has it by then. */
function ForceRelease({ name, holders, label = "Force-release" }) {
  const describe = (holder) =>
    `${clientName(holder.label, holder.process)} (fencing token ${holder.token})`;
  const others = holders.length - HOLDERS_NAMED_MAX;
  const names = holders.slice(0, HOLDERS_NAMED_MAX).map(describe);
  const confirm = {
    title: `Force-release ${name}?`,
    text:
      `This takes the lock from ${list(others > 0 ? [...names, `${others} more`] : names)}, and ` +
      "from no other client. A former holder may still be working: only a fencing token keeps " +
      "it from writing.",
    fields: field("Reason, for the lock's history", "reason", { required: true, maxlength: 128 }),
  };
  async function release({ reason }, { locks }) {
    const body = { tokens: holders.map(({ token }) => token), reason };
    const { broken } = await locks.post(path`locks/${name}/break`, body);
    return `Released ${name} from ${list(broken.map(({ holder }) => holder))}`;
  }
  return html`<${Action} label=${label} needs="admin" tone="danger" confirm=${confirm}
    run=${release} scope=${["lock.break", name]} disabled=${!holders.length} />`;
}

export function Lock({ name }) {
  const route = path`locks/${name}`;
  const poll = usePoll(
    () => Promise.all([locks.get(`${route}/explain`), locks.get(`${route}/history`)]),
    [name],
  );
  const lock = poll.data?.[0];
  const isShared = lock?.holders.length > 1;
  const releaseOne = (holder) => html`<${ForceRelease} name=${name} holders=${[holder]} />`;
  const columns = [...HOLDERS, isShared && ["Action", releaseOne, "number"]];
  const page = ([{ holders, waiters, waiting }, history]) => html`
    <${Card} title="Holders">
      <${Table} columns=${columns} rows=${holders} empty=${html`<${Empty} title="The lock is free" />`} />
    <//>
    <${Card} title="Waiters" note=${waiting > waiters.length && `The first of ${plural(waiting, "waiter")}`}>
      <${Table} columns=${WAITERS} rows=${waiters} empty=${html`<${Empty} title="No client is waiting" />`} />
    <//>
    ${waiting > 0 && html`<${WaitGraph} lock=${name} />`}
    <${Card} title="History" note="The most recent holders, newest first">
      <${Table} columns=${HISTORY} rows=${history.items} empty=${html`<${Empty} title="No recent holder" />`} />
    <//>`;
  return html`
    <${Header} title=${name} parent=${["locks", "Locks"]}
      badges=${lock && badge(lock.mode ?? "free", lock.mode ? "info" : "good")}>
      <${ForceRelease} name=${name} holders=${lock?.holders ?? []}
        label=${isShared ? "Force-release all" : undefined} />
    <//>
    <${Loaded} poll=${poll}>${page}<//>`;
}
