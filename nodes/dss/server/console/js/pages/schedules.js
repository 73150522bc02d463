// The schedules of Worker and Django tasks, from the markers of client/worker/schedules.py.

import { Action } from "../actions.js";
import { cache, usePoll } from "../api.js";
import {
  badge,
  Card,
  code,
  Empty,
  Header,
  Loaded,
  muted,
  nameLink,
  Search,
  Table,
} from "../components.js";
import { ago, duration } from "../format.js";
import { html } from "../preact.js";

const PREFIX = "dss/schedules/";
const POLL_MS = 15000;
const OVERDUE_MS = 60000;
const SCHEDULES_MAX = 200;
/** Redis scans all of its keys for the prefix, so a large cache takes several polls. */
const PAGES_PER_POLL = 20;
const CONCURRENT_READS = 5;

async function read(key) {
  const response = await cache.raw("cache:value", { key, peek: true }).catch((error) => {
    if (error.code !== "not_found") throw error;
  });
  const marker = await response?.json().catch(() => null);
  if (typeof marker?.cron !== "string") return [];
  // An older worker stores neither the names nor the times.
  const [, queue, name] = key.slice(PREFIX.length).match(/(?:(.*)\/)?(.*)/s);
  const { cron, task, sent_s = marker.handled ? marker.run_s : null, next_s } = marker;
  const text = (value) => (typeof value === "string" ? value : null);
  const names = { queue: text(marker.queue) ?? queue ?? "", name: text(marker.name) ?? name };
  return [{ key, ...names, task: text(task), cron, last: sent_s * 1000, next: next_s * 1000 }];
}

async function load(prefix, previous) {
  const keys = new Set(previous?.rows.map(({ key }) => key));
  let after = previous?.after;
  for (let pages = PAGES_PER_POLL; pages && keys.size <= SCHEDULES_MAX; pages--) {
    const page = await cache.get("cache:keys", { prefix, after, limit: SCHEDULES_MAX });
    for (const key of page.keys) keys.add(key);
    after = page.next;
    if (!after) break;
  }
  const [shown, rows] = [[...keys].sort().slice(0, SCHEDULES_MAX), []];
  for (let at = 0; at < shown.length; at += CONCURRENT_READS) {
    rows.push(...(await Promise.all(shown.slice(at, at + CONCURRENT_READS).map(read))).flat());
  }
  const isCut = keys.size > SCHEDULES_MAX || previous?.isCut;
  return { rows, after, isCut, isScanned: !after || previous?.isScanned };
}

const isOverdue = ({ next }) => next > 0 && next < Date.now() - OVERDUE_MS;
const time = (unixMs, relative) =>
  html`<div class="lines nowrap">${relative}<small class="wide">${new Date(unixMs).toLocaleString("en-GB", { timeZoneName: "short" })}</small></div>`;

function nextRun(schedule) {
  const left = schedule.next - Date.now();
  if (!schedule.next) return muted("Unknown");
  if (isOverdue(schedule))
    return time(schedule.next, badge(`Overdue by ${duration(-left)}`, "bad"));
  return time(schedule.next, left < 1000 ? "now" : `in ${duration(left)}`);
}

function forget(schedule) {
  const { key, name } = schedule;
  const confirm = {
    title: `Forget the schedule ${name}?`,
    text: "Do this if you have removed it from your code. Otherwise a worker lists it again when it starts, but does not send the missed run.",
  };
  const run = () => cache.delete("cache:value", { key }).then(() => `Forgot ${name}`);
  return (
    isOverdue(schedule) &&
    html`<${Action} label="Forget" scope=${["cache.write", key]} tone="danger" confirm=${confirm} run=${run} />`
  );
}

const COLUMNS = [
  [
    "Schedule",
    ({ name, task }) =>
      html`<div class="lines"><strong>${name}</strong>${task !== name && html`<small>${task}</small>`}</div>`,
  ],
  ["Queue", ({ queue }) => nameLink("queues", queue), "wide"],
  ["Cron", ({ cron }) => code(cron), "wide"],
  ["Last run", ({ last }) => (last ? time(last, ago(Date.now() - last)) : muted("None yet"))],
  ["Next run", nextRun],
];

export function Schedules({ parameters: { queue } }) {
  const prefix = PREFIX + (queue ?? "");
  const poll = usePoll((previous) => load(prefix, previous), [prefix], POLL_MS);
  const page = ({ rows, isCut, isScanned }) => {
    const empty = html`<${Empty} title=${isScanned ? "No schedules" : "No schedules found so far"}>
      A schedule of ${code("worker.schedule()")} or of Django tasks appears once its worker has started.
    <//>`;
    const columns = [...COLUMNS, rows.some(isOverdue) && ["Action", forget, "number"]];
    const partial = isCut
      ? `Only ${SCHEDULES_MAX} schedules are shown. Search for a queue to see others.`
      : !isScanned && "The search through the cache's keys continues.";
    return html`
      <${Table} columns=${columns} rows=${rows} rowKey=${({ key }) => key} empty=${empty} />
      ${partial && html`<p class="notice info search-stopped">${partial}</p>`}`;
  };
  const search = html`<${Search} label="Search by queue" parameter="queue" value=${queue} />`;
  const note = "A run is the sending of the task. A schedule is overdue if no worker has sent it.";
  return html`
    <${Header} title="Schedules" />
    <${Card} title="Periodic tasks" note=${note} actions=${search}>
      <${Loaded} poll=${poll}>${page}<//>
    <//>`;
}
