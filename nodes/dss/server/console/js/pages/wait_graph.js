// The wait-for graph. Arrows lead from a waiter to a lock, and from a lock to its holder.

import { locks, usePoll } from "../api.js";
import { Card, Empty, Loaded } from "../components.js";
import { clientName, shorten } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";

const [WIDTH, HEIGHT, COLUMN, ROW] = [184, 42, 216, 52];
const LINE_CHARS = 23;
const EDGES_MAX = 60;

/** Returns the connected parts of the graph, each as a list of `{label, process, isLock, to}`. */
function connectedParts(edges) {
  const vertices = new Map();
  function vertex(id, fields) {
    if (!vertices.has(id)) vertices.set(id, { ...fields, to: new Set(), near: new Set() });
    return vertices.get(id);
  }
  function connect(from, to) {
    from.to.add(to);
    from.near.add(to);
    to.near.add(from);
  }
  for (const edge of edges) {
    const lock = vertex(`lock ${edge.lock}`, { label: edge.lock, isLock: true });
    connect(vertex(edge.waiter_id, { label: edge.waiter, process: edge.waiter_process }), lock);
    const holder = { label: edge.holder, process: edge.holder_process };
    if (edge.held !== false) connect(lock, vertex(edge.holder_id, holder));
  }
  const left = new Set(vertices.values());
  const parts = [];
  for (const first of left) {
    const part = new Set([first]);
    for (const one of part) {
      left.delete(one);
      for (const other of one.near) part.add(other);
    }
    parts.push([...part]);
  }
  return parts.sort((a, b) => b.length - a.length);
}

/** Returns the length of the longest path from `vertex`. An upgrade forms a cycle, which counts 0. */
function depth(vertex) {
  if (vertex.depth === undefined) {
    vertex.depth = -1;
    vertex.depth = Math.max(-1, ...[...vertex.to].map(depth)) + 1;
  }
  return vertex.depth;
}

/** Sets each vertex's `x` and `y`, and returns the size of the drawing. */
function layOut(parts) {
  let [width, top] = [0, 0];
  for (const part of parts) {
    const columns = Map.groupBy(part, depth);
    const deepest = Math.max(...columns.keys());
    const rows = Math.max(...[...columns.values()].map((column) => column.length));
    for (const [number, column] of columns) {
      column.forEach((vertex, row) => {
        vertex.x = 2 + (deepest - number) * COLUMN;
        vertex.y = 2 + top + (row + (rows - column.length) / 2) * ROW;
      });
    }
    width = Math.max(width, deepest * COLUMN + WIDTH + 4);
    top += (rows + 0.4) * ROW;
  }
  return { width, height: top - 0.4 * ROW };
}

function arrow(from, to) {
  const [x1, y1, x2, y2] = [from.x + WIDTH, from.y + HEIGHT / 2, to.x, to.y + HEIGHT / 2];
  const middle = (x1 + x2) / 2;
  return html`<path class="edge ${from.isLock ? "" : "waits"}"
      d="M${x1} ${y1}C${middle} ${y1} ${middle - 6} ${y2} ${x2 - 6} ${y2}" />
    <path class="head" d="M${x2} ${y2}l-7 -4v8z" />`;
}

function box({ x, y, label, process, isLock, to }) {
  const title = clientName(label, process);
  const lines = [shorten(label, LINE_CHARS)];
  if (title !== label) {
    // The processes of an application differ at the end: in the pod's suffix, and in the pid.
    const end = process.length > LINE_CHARS ? `…${process.slice(1 - LINE_CHARS)}` : process;
    lines.push(shorten(end, LINE_CHARS));
  }
  const top = y + (lines.length > 1 ? 18 : 25);
  const shape = html`<g class=${isLock ? "lock" : to.size ? "waiter" : "blocker"}>
    <title>${title}</title>
    <rect x=${x} y=${y} width=${WIDTH} height=${HEIGHT} rx=${isLock ? 6 : HEIGHT / 2} />
    ${lines.map((line, at) => html`<text x=${x + WIDTH / 2} y=${top + 15 * at}>${line}</text>`)}
  </g>`;
  return isLock ? html`<a href=${link("locks", label)}>${shape}</a>` : shape;
}

/** Draws the parts of the graph that contain `lock`, or a lock whose name starts with `prefix`. */
export function WaitGraph({ lock, prefix = "" }) {
  const poll = usePoll(() => locks.get("locks:waits"), []);
  return html`<${Loaded} poll=${poll} title="The wait-for graph could not be read" isQuiet>
    ${(waits) => graphCard(waits, lock, prefix)}
  <//>`;
}

function graphCard(waits, lock, prefix) {
  const wanted = (name) => (lock ? name === lock : name.startsWith(prefix));
  const edges = [...waits.edges].sort((a, b) => wanted(b.lock) - wanted(a.lock));
  const parts = connectedParts(edges.slice(0, EDGES_MAX)).filter((part) =>
    part.some((vertex) => vertex.isLock && wanted(vertex.label)),
  );
  const { width, height } = layOut(parts);
  const vertices = parts.flat();
  const omitted = waits.truncated || edges.length > EDGES_MAX ? " Some waits are not shown." : "";
  const note = `Waiter → lock → holder. A highlighted client waits for nothing itself.${omitted}`;
  const graph = html`<div class="scroll diagram">
    <svg class="wait-graph" width=${width} height=${height} role="group" aria-label="Wait-for graph">
      ${vertices.map((from) => [...from.to].map((to) => arrow(from, to)))}${vertices.map(box)}
    </svg>
  </div>`;
  return html`<${Card} title="Who blocks whom" note=${parts.length > 0 && note}>
    ${parts.length ? graph : html`<${Empty} title="No client is waiting for a lock" />`}
  <//>`;
}
