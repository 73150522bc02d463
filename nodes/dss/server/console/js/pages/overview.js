// The overview: problems, recent traffic and the nodes.

import { locks, path, queues, usePoll } from "../api.js";
import { Chart } from "../chart.js";
import { ClusterContext, ROLES, useScope, withRole } from "../cluster.js";
import { badge, Card, code, Empty, Header, meter, muted, Table } from "../components.js";
import { bytes, compact, duration, number, plural, rate, sum } from "../format.js";
import { html, useContext } from "../preact.js";
import { bySeverity, isBacklog, lockProblems, nodeProblems, queueProblems } from "../problems.js";

const WORKLOAD_POLL_MS = 10000;
const SEVERITY = { bad: "Critical", warn: "Warning", info: "Note" };

/** Adds what shows whether a backlog is due to a limit, to slow consumers or to hanging ones. */
async function withActivity(queue) {
  if (!queue.consumers || !isBacklog(queue)) return queue;
  const get = (part) => queues.get(path`queues/${queue.name}/${part}`).catch(() => ({}));
  const { items } = queue.throttled && queue.demand > queue.leased ? await get("consumers") : {};
  const { samples } = queue.demand ? await get("history") : {};
  return { ...queue, samples, hasFreeConsumer: items?.some((one) => one.waiting) };
}

async function loadWorkloadProblems(allows) {
  // An unavailable service is reported among the nodes' problems.
  const nothing = { items: [], edges: [] };
  const read = (action, api, route, query) =>
    allows(action) ? api.get(route, query).catch(() => nothing) : nothing;
  const worst = (sort, limit) => read("queue.describe", queues, "queues", { sort, limit });
  const waits = read("lock.read", locks, "locks:waits");
  // Dead-letter and limited queues have the oldest messages, and must not hide other backlogs.
  const [dead, old, { edges }] = await Promise.all([worst("dead", 20), worst("age", 50), waits]);
  const oldest = await Promise.all(old.items.map(withActivity));
  const listing = (action, route) =>
    oldest.some(isBacklog) ? read(action, queues, route) : nothing;
  const [workers, running] = await Promise.all([
    listing("queue.describe", "queues:workers"),
    listing("queue.peek", "queues:running"),
  ]);
  const activity = { workers: workers.items, running: running.items };
  return [...queueProblems(dead.items, oldest, activity), ...lockProblems(edges)];
}

export function Overview() {
  const { nodes } = useContext(ClusterContext);
  const allows = useScope();
  const workload = usePoll(() => loadWorkloadProblems(allows), [], WORKLOAD_POLL_MS).data;
  const problems = bySeverity([...nodeProblems(nodes), ...(workload ?? [])]);
  const row = ({ tone, title, next, href }) =>
    html`<li>
      ${badge(SEVERITY[tone], tone)}
      <div><strong>${href ? html`<a href=${href}>${title}</a>` : title}</strong>${muted(next)}</div>
    </li>`;
  const none = html`<li>
    ${badge(workload ? "Healthy" : "Checking", "good")}
    <div><strong>${plural(nodes.length, "node")} up${workload && ", and no problem found"}</strong></div>
  </li>`;
  return html`
    <${Header} title="Overview" />
    <${Card} title="Problems"><ul class="problems">${problems.length ? problems.map(row) : none}</ul><//>
    <${Traffic} nodes=${nodes} />
    <${Card} title="Nodes">
      <${Table} columns=${nodeColumns(nodes)} rows=${nodes} rowKey=${(node) => node.id} />
    <//>`;
}

function Traffic({ nodes }) {
  const stepS = (nodes.find((node) => node.data)?.data.traffic.step_ms ?? 1000) / 1000;
  const all = nodes.flatMap((node) => node.samples);
  const times = [...new Set(all.map((sample) => sample.at_ms))].sort((a, b) => a - b);
  if (times.length < 2 || !sum(all, (sample) => sample.requests)) {
    return html`<${Card} title="Traffic"><${Empty} title="No requests yet">
      Run ${code("dss demo")} to see the console with a live workload.
    <//><//>`;
  }
  const byTime = ROLES.map((role) =>
    Map.groupBy(
      withRole(nodes, role).flatMap((node) => node.samples),
      (sample) => sample.at_ms,
    ),
  );
  const chart = (title, note, format, combine) => {
    const series = ROLES.map((label, at) => ({
      label,
      values: times.map((ms) => (byTime[at].has(ms) ? combine(byTime[at].get(ms)) : null)),
    }));
    return html`<${Card} title=${title} note=${note}>
      <${Chart} label=${title} times=${times} series=${series} format=${format} />
    <//>`;
  };
  const perSecond = (field) => (samples) => sum(samples, (sample) => sample[field]) / stepS;
  const slowest = (samples) => Math.max(...samples.map((sample) => sample.p99_ms ?? 0)) || null;
  return html`<div class="columns">
    ${chart("Requests", "The last 15 minutes", rate, perSecond("requests"))}
    ${chart("Errors", "Status 5xx and 429", rate, perSecond("errors"))}
    ${chart("Latency", "p99 of the slowest node, without waits", duration, slowest)}
  </div>`;
}

function nodeColumns(nodes) {
  const known = (cell) => (node) => (node.data ? cell(node.data, node) : muted("–"));
  const lag = (data, { id }) =>
    number(Math.max(data.lag, ...nodes.map((other) => other.data?.peer_lag[id] ?? 0)));
  const memory = ({ memory: { used_bytes: used, limit_bytes: limit } }) =>
    limit ? meter(used / limit, `${bytes(used)} of ${bytes(limit)}`) : bytes(used);
  const disk = ({ disk }) => (disk ? `${bytes(disk.free_bytes)} free` : muted("–"));
  return [
    ["Node", ({ id }) => html`<strong class="nowrap">${id}</strong>`],
    ["Status", status],
    ["Role", ({ role }) => role, "wide nowrap"],
    ["Raft", known(leadership), "nowrap"],
    [
      "Lag",
      known((data, node) => (data.groups.total ? lag(data, node) : muted("–"))),
      "number wide",
    ],
    ["Memory", known(memory), "wide"],
    ["Disk", known(disk), "wide nowrap"],
    ["Version", known((data) => data.version), "wide"],
    ["Uptime", known((data) => duration(data.uptime_ms)), "number wide"],
  ];
}

function status({ data }) {
  if (!data) return badge("Unreachable", "bad");
  return data.ready ? badge("Ready", "good") : badge("Not ready", "warn");
}

function leadership({ role, groups, leads_locks }) {
  if (role === "lock") return leads_locks ? badge("Leader", "info") : "Follower";
  return role === "queue" ? `Leads ${compact(groups.led)} of ${groups.total}` : muted("–");
}
