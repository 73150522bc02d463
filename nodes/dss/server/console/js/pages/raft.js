// One Raft group's elections: a timeline with a lane per node, and the outcome of each term.

import { fromEach, usePoll } from "../api.js";
import { ClusterContext, unreadIds, withRole } from "../cluster.js";
import {
  badge,
  Card,
  Choice,
  Empty,
  Facts,
  Header,
  Loaded,
  MissingNodes,
  muted,
  Table,
} from "../components.js";
import { clock, list } from "../format.js";
import { html, useContext } from "../preact.js";
import { link } from "../router.js";

const FIRST_PARTITION_GROUP = 16;
const EVENTS_MAX = 1000;
const TERMS_SHOWN = 30;
const [LEFT, RIGHT, LANE] = [80, 980, 44];
const RANGES = [
  [null, "All"],
  ["900", "15 min"],
  ["60", "1 min"],
  ["10", "10 s"],
];
const KEY = ["leader", "follower", "candidate", "started", "backoff"];
const RESTART = "restart series-4";
const LEGEND = [
  ...KEY.map((name) => [name, name]),
  [RESTART, "remediation restart"],
  ["split", "split vote"],
];

/** Adds each node's new events to the `previous` ones, which a restarted node has lost. */
async function loadLanes(nodes, group, previous) {
  const earlier = (id) => previous?.find((lane) => lane.id === id) ?? { events: [], until: 0 };
  const results = await fromEach(nodes, (api, { id }) =>
    api.get("raft/events", { group_id: group, since_ms: earlier(id).until }),
  );
  return results.map(({ id, data, error }) => ({
    id,
    error,
    until: data?.now_ms ?? earlier(id).until,
    events: [...earlier(id).events, ...(data?.items ?? [])].slice(-EVENTS_MAX),
  }));
}

/** Returns `{term, at, candidates, votes, leader}` for each term with an election, newest first. */
function elections(lanes) {
  const events = lanes.flatMap(({ id, events }) => events.map((event) => ({ id, ...event })));
  const terms = [...Map.groupBy(events, (event) => event.term)].map(([term, own]) => {
    const candidacies = own.filter((event) => event.role === "candidate");
    const votes = new Map(own.filter((e) => e.voted_for).map((e) => [e.id, e.voted_for]));
    const leader = own.find((event) => event.leader)?.leader;
    const at = Math.min(...(candidacies.length ? candidacies : own).map((event) => event.at_ms));
    return { term, at, leader, votes, candidates: [...new Set(candidacies.map((e) => e.id))] };
  });
  return terms.filter((one) => one.leader || one.candidates.length).sort((a, b) => b.term - a.term);
}

/** Returns the remediation restarts, newest first. Each peer of the restarted node reports one. */
function remediationRestarts(lanes) {
  const reports = lanes.flatMap(({ events }) => events.filter(({ kind }) => kind === "restart"));
  const byProcess = Map.groupBy(reports, ({ member, boot_id }) => `${member} ${boot_id}`);
  return [...byProcess.values()].map(([first]) => first).sort((a, b) => b.at_ms - a.at_ms);
}

const RESTARTS = [
  ["Time", ({ at_ms }) => clock(at_ms)],
  ["Node", ({ member }) => member],
  ["Restarted by", ({ by, caller }) => html`${by} ${muted(`(${caller})`)}`],
];

const restartReason = ({ reason }) => html`<${Facts} items=${[["Reason", reason]]} />`;

const isSplit = ({ leader, candidates }) => !leader && candidates.length > 1;
const TERMS = [
  ["Term", ({ term }) => term],
  ["Began", ({ at }) => clock(at), "wide"],
  ["Candidates", ({ candidates }) => list(candidates) || muted("–")],
  [
    "Votes",
    ({ votes }) => [...votes].map(([id, choice]) => `${id} → ${choice}`).join(", "),
    "wide",
  ],
  [
    "Outcome",
    (one) =>
      one.leader
        ? badge(`${one.leader} elected`, "good")
        : badge(isSplit(one) ? "Split vote" : "No winner", "bad"),
  ],
];

function Timeline({ lanes, terms, restarts, rangeS }) {
  const end = Math.max(...lanes.map((lane) => lane.until));
  const first = Math.min(end - 10000, ...lanes.flatMap((lane) => lane.events[0]?.at_ms ?? []));
  const start = rangeS > 0 ? end - rangeS * 1000 : first;
  const x = (ms) => LEFT + (Math.max(0, ms - start) / (end - start)) * (RIGHT - LEFT);
  const height = lanes.length * LANE + 8;
  const lane = ({ id, events, until, error }, row) => {
    const y = row * LANE + 14;
    const changes = events.filter(({ kind }) => kind === "role" || kind === "started");
    const span = ({ at_ms, role = "follower", term }, at) => {
      const [from, to] = [x(at_ms), x(changes[at + 1]?.at_ms ?? until)];
      return html`<g class=${role}>
        <title>${role} in term ${term}, from ${clock(at_ms)}</title>
        <rect x=${from} y=${y} width=${Math.max(0, to - from)} height="24" />
        ${to - from > 110 && html`<text x=${from + 12} y=${y + 16}>${role}, term ${term}</text>`}
      </g>`;
    };
    const mark = ({ at_ms, kind, role, term }) => {
      const what = kind === "role" ? role : kind;
      if (at_ms < start || !KEY.slice(2).includes(what)) return null;
      return html`<g class="mark ${what}">
        <title>${what} in term ${term}, at ${clock(at_ms)}</title>
        <path d=${what === "candidate" ? `M${x(at_ms)} ${y + 5}l6 7-6 7-6-7z` : `M${x(at_ms)} ${y}l-6-10h12z`} />
      </g>`;
    };
    const restart = ({ at_ms, member, by }) =>
      member === id &&
      at_ms >= start &&
      html`<g class="mark ${RESTART}">
        <title>restarted by ${by}, at ${clock(at_ms)}</title>
        <path d="M${x(at_ms) - 3} ${y - 4}h6v32h-6z" />
      </g>`;
    return html`<text class=${error ? "down" : ""} x="0" y=${y + 16}>${id}</text>
      ${changes.map(span)}${events.map(mark)}${restarts.map(restart)}`;
  };
  const split = ({ at }) =>
    html`<rect class="split" x=${x(at) - 7} y="0" width="14" height=${height} />`;
  const tick = (share) => {
    const ms = start + share * (end - start);
    return html`<text class="time" x=${x(ms)} y=${height + 14}>${clock(ms)}</text>`;
  };
  const entry = ([ink, text]) => html`<li><i class="swatch ${ink}" />${text}</li>`;
  return html`<div class="scroll diagram">
    <svg class="timeline" viewBox="0 0 1010 ${height + 20}" role="img" aria-label="Roles over time">
      ${terms.filter((one) => isSplit(one) && one.at >= start).map(split)}
      ${lanes.map(lane)}${[0, 0.25, 0.5, 0.75, 1].map(tick)}
    </svg>
    <ul class="legend">${LEGEND.map(entry)}</ul>
  </div>`;
}

export function Raft({ parameters: { group = "1", range } }) {
  const all = useContext(ClusterContext).nodes;
  const partition = Number(group) - FIRST_PARTITION_GROUP;
  const nodes = withRole(all, partition < 0 ? "lock" : "queue");
  const poll = usePoll((previous) => loadLanes(nodes, group, previous), [group]);
  const groups = [
    ["1", "Locks"],
    ["0", "Metadata"],
    ...(partition < 0 ? [] : [[group, `Partition ${partition}`]]),
  ];
  const page = (lanes) => {
    const terms = elections(lanes);
    const restarts = remediationRestarts(lanes);
    const stuck = terms.length > 1 && !terms[0].leader && terms.slice(0, 2).some(isSplit);
    const ranges = html`<${Choice} label="Time range" parameter="range" value=${range} options=${RANGES} />`;
    return html`
      ${
        stuck &&
        html`<p class="notice bad" role="alert">
        The vote is split, and the group has no leader. If this lasts, run <code>dss doctor --fix</code>.
        On Kubernetes, the operator resolves it.
      </p>`
      }
      <${MissingNodes} ids=${unreadIds(lanes)} />
      <${Card} title="Timeline" note="Each node remembers its events since it started." actions=${ranges}>
        ${lanes.length > 0 && html`<${Timeline} lanes=${lanes} terms=${terms} restarts=${restarts} rangeS=${Number(range)} />`}
      <//>
      ${
        restarts.length > 0 &&
        html`<${Card} title="Remediation restarts">
        <${Table} columns=${RESTARTS} rows=${restarts} detail=${restartReason} />
      <//>`
      }
      <${Card} title="Elections">
        <${Table} columns=${TERMS} rows=${terms.slice(0, TERMS_SHOWN)} empty=${html`<${Empty} title="No election is recorded" />`} />
      <//>`;
  };
  return html`
    <${Header} title="Raft">
      <a href=${link("queues", "", { tab: "ring" })}>Choose a queue partition</a>
      <${Choice} label="Raft group" parameter="group" value=${group} options=${groups} />
    <//>
    <${Loaded} poll=${poll}>${page}<//>`;
}
