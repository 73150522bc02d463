// The hash ring of the queue nodes, and the partitions on it.

import { queues, usePoll } from "../api.js";
import { badge, Card, Empty, Loaded, meter, muted, Table } from "../components.js";
import { bytes, list, percent } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";

const RING_POLL_MS = 5000;
const COLOURS = 6;
const MOVES = [
  ["Partition", ({ partition }) => partition],
  ["From", ({ source }) => source ?? muted("–")],
  ["To", ({ target }) => target ?? muted("–")],
  ["State", ({ state }) => badge(state, "info")],
  [
    "Progress",
    ({ progress }) => (progress == null ? muted("–") : meter(progress, undefined, false)),
  ],
];

function point(position, radius) {
  const angle = 2 * Math.PI * position;
  return [160 + radius * Math.sin(angle), 160 - radius * Math.cos(angle)];
}

function drawing(nodes, partitions, colour) {
  const tokens = ({ id, tokens: positions = [] }) =>
    html`<path class="tokens ${colour(id)}"
      d=${positions.map((at) => `M${point(at, 140)}L${point(at, 156)}`).join("")} />`;
  const dot = ({ partition, position = 0, leader, moves }, rank) => {
    const [x, y] = point(position, 126 - 19 * (rank % 4)); // Neighbours get different radii.
    return html`<g class="partition ${colour(leader)} ${moves?.length ? "moving" : ""}">
      <title>Partition ${partition}, led by ${leader ?? "no node"}</title>
      <circle cx=${x} cy=${y} r="9" /><text x=${x} y=${y + 3}>${partition}</text>
    </g>`;
  };
  return html`<svg class="ring" viewBox="0 0 320 320" role="img" aria-label="The hash ring">
    ${nodes.map(tokens)}${partitions.toSorted((a, b) => a.position - b.position).map(dot)}
  </svg>`;
}

function page([{ nodes }, { items }]) {
  const colour = (id) => `series-${nodes.findIndex((node) => node.id === id) % COLOURS}`;
  const named = (id) => html`<span class="nowrap"><i class="swatch ${colour(id)}" />${id}</span>`;
  const nodeColumns = [
    ["Node", ({ id }) => named(id)],
    ["Share of the ring", ({ ring_share }) => percent(ring_share), "number"],
    ["Replicas", ({ replicas }) => replicas, "number"],
    ["Leads", ({ leads }) => leads, "number"],
  ];
  const partitionColumns = [
    [
      "Partition",
      ({ partition, group }) => html`<a href=${link("raft", "", { group })}>${partition}</a>`,
    ],
    ["Leader", ({ leader }) => (leader ? named(leader) : badge("None", "bad"))],
    ["Replicas", ({ replicas }) => replicas.join(", "), "wide"],
    ["Missing", ({ missing }) => (missing?.length ? badge(list(missing), "warn") : muted("–"))],
    ["Size", (partition) => bytes(partition.bytes), "number"],
  ];
  const moves = items.flatMap(({ partition, moves = [] }) =>
    moves.map((move) => ({ partition, ...move })),
  );
  const noMoves = html`<${Empty} title="No partition is moving">
    Replicas move when a queue node is added, removed or replaced.
  <//>`;
  return html`
    <div class="columns">
      <${Card} title="Ring" note="Ticks are the nodes' tokens. A partition has its leader's colour.">
        ${drawing(nodes, items, colour)}
      <//>
      <div class="stack">
        <${Card} title="Queue nodes"><${Table} columns=${nodeColumns} rows=${nodes} /><//>
        <${Card} title="Moves in progress"><${Table} columns=${MOVES} rows=${moves} empty=${noMoves} /><//>
      </div>
    </div>
    <${Card} title="Partitions"><${Table} columns=${partitionColumns} rows=${items} /><//>`;
}

export function Ring() {
  const load = () =>
    Promise.all(["ring", "partitions"].map((route) => queues.get(route, { detail: true })));
  return html`<${Loaded} poll=${usePoll(load, [], RING_POLL_MS)}>${page}<//>`;
}
