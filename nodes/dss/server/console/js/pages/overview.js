// The overview: problems, recent traffic and the nodes.

import { Chart } from "../chart.js";
import { useChecks } from "../checks.js";
import { ClusterContext, ROLES, unreadIds, withRole } from "../cluster.js";
import {
  badge,
  Card,
  code,
  Empty,
  failureBadge,
  Header,
  MissingNodes,
  meter,
  muted,
  Table,
  useOutdatedAt,
} from "../components.js";
import { bytes, compact, duration, list, number, plural, rate, sum } from "../format.js";
import { html, useContext } from "../preact.js";
import { bySeverity, nodeProblems } from "../problems.js";

const LABELS = {
  bad: "Critical",
  unknown: "Unknown",
  warn: "Warning",
  info: "Note",
  pending: "Checking",
  good: "Healthy",
};

/** Returns the rows of the list of problems. It is healthy only if every check has succeeded. */
function useFindings() {
  const { nodes, caller } = useContext(ClusterContext);
  const { problems, pending } = useChecks();
  if (useOutdatedAt()) return [{ tone: "unknown", title: "The state of the cluster is unknown" }];
  const findings = bySeverity([...nodeProblems(nodes), ...problems]);
  if (pending.length) return [...findings, { tone: "pending", title: `Reading ${list(pending)}…` }];
  if (findings.length) return findings;
  const title = `${plural(nodes.length, "node")} up, and no problem found`;
  const next = caller?.allow && "This covers only what your token may read.";
  return [{ tone: "good", title, next }];
}

export function Overview() {
  const { nodes } = useContext(ClusterContext);
  const columns = nodeColumns(nodes, !!useOutdatedAt());
  const row = ({ tone, title, next, href }) =>
    html`<li>
      ${badge(LABELS[tone], tone)}
      <div><strong>${href ? html`<a href=${href}>${title}</a>` : title}</strong>${muted(next)}</div>
    </li>`;
  return html`
    <${Header} title="Overview" />
    <${Card} title="Problems"><ul class="problems">${useFindings().map(row)}</ul><//>
    <${Traffic} nodes=${nodes} />
    <${Card} title="Nodes"><${Table} columns=${columns} rows=${nodes} rowKey=${(node) => node.id} /><//>`;
}

function Traffic({ nodes }) {
  const stepS = (nodes.find((node) => node.data)?.data.traffic.step_ms ?? 1000) / 1000;
  const all = nodes.flatMap((node) => node.samples);
  const times = [...new Set(all.map((sample) => sample.at_ms))].sort((a, b) => a - b);
  const missing = html`<${MissingNodes} ids=${unreadIds(nodes)} />`;
  if (times.length < 2 || !sum(all, (sample) => sample.requests)) {
    return html`<${Card} title="Traffic">${missing}<${Empty} title="No requests yet">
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
  return html`${missing}<div class="columns">
    ${chart("Requests", "The last 15 minutes", rate, perSecond("requests"))}
    ${chart("Errors", "Status 5xx and 429", rate, perSecond("errors"))}
    ${chart("Latency", "p99 of the slowest node, without waits", duration, slowest)}
  </div>`;
}

function nodeColumns(nodes, isOutdated) {
  const known = (cell) => (node) => (node.data ? cell(node.data, node) : muted("–"));
  const lag = (data, { id }) =>
    number(Math.max(data.lag, ...nodes.map((other) => other.data?.peer_lag[id] ?? 0)));
  const memory = ({ memory: { used_bytes: used, limit_bytes: limit } }) =>
    limit ? meter(used / limit, `${bytes(used)} of ${bytes(limit)}`) : bytes(used);
  const disk = ({ disk }) => (disk ? `${bytes(disk.free_bytes)} free` : muted("–"));
  return [
    ["Node", ({ id }) => html`<strong class="nowrap">${id}</strong>`],
    ["Status", (node) => (isOutdated ? badge("Unknown", "unknown") : status(node))],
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

function status({ data, error }) {
  if (!data) return failureBadge(error);
  return data.ready ? badge("Ready", "good") : badge("Not ready", "warn");
}

function leadership({ role, groups, leads_locks }) {
  if (role === "lock") return leads_locks ? badge("Leader", "info") : "Follower";
  return role === "queue" ? `Leads ${compact(groups.led)} of ${groups.total}` : muted("–");
}
