// The table of tasks that all listings share, with its details and its selection.

import { usePoll } from "../api.js";
import { useScope } from "../cluster.js";
import { ReadProblem, Table, useOutdatedAt } from "../components.js";
import { number, shorten } from "../format.js";
import { html, useEffect, useRef, useState } from "../preact.js";
import { rowActions, selectionActions } from "./actions.js";
import { CancelMany } from "./cancel_many.js";
import { details } from "./details.js";
import { statusOf } from "./operations.js";
import { remedy } from "./remedies.js";
import {
  isUnfinished,
  messageKey,
  rowKey,
  shortId,
  stateLines,
  taskIdOf,
  taskLines,
} from "./rows.js";
import { Scan } from "./scan.js";

/** The limits of selecting all tasks of a name. */
const NAMED = { rowsMax: 10000, requestsMax: 400, pageSize: 500 };

function useStatus(open) {
  const allows = useScope();
  const isReadable = open && allows("queue.describe", open.queue);
  return usePoll(async () => isReadable && statusOf(open), [open && messageKey(open)]);
}

/** Returns the open row with its current status. `listed` is its row in the listing, if any. */
function withStatus(open, listed, status) {
  if (!open) return null;
  const { queue, id, task, key, message, body_preview, isStored } = listed ?? open;
  const identity = { queue, id, task, key, message, body_preview, isStored };
  // The listing and the status are read at different moments. A task that has left the listing has
  // a newer state than the one with which it was listed.
  if (!status || status.state === "unknown") return listed ?? { ...identity, state: "unknown" };
  return { ...identity, ...status };
}

function SelectionBar({ rows, selected, setSelected, sourcesFor, isFiltered }) {
  const [search, setSearch] = useState(null);
  const stop = useRef();
  useEffect(() => () => stop.current?.abort(), []);
  function select(chosen) {
    stop.current?.abort();
    setSearch(null);
    setSelected(chosen);
  }
  async function selectNamed(name) {
    if (search?.isRunning) return;
    stop.current = new AbortController();
    const { signal } = stop.current;
    const { sources, matches = () => true } = await sourcesFor(name);
    const scan = new Scan(sources, (row) => row.task?.name === name && matches(row));
    const onProgress = () =>
      signal.aborted || setSearch({ isRunning: true, found: scan.rows.length });
    onProgress();
    await scan.run({ ...NAMED, signal, onProgress });
    if (signal.aborted) return;
    setSelected(scan.rows);
    setSearch({
      name,
      rows: scan.rows,
      isComplete: scan.isComplete,
      problem: scan.failed[0]?.problem,
    });
  }
  const names = new Set(selected.map(({ task }) => task?.name));
  const [name] = names;
  const isNamed =
    search?.rows?.length === selected.length &&
    search.rows.every((row, at) => rowKey(row) === rowKey(selected[at]));
  const keys = new Set(selected.map(rowKey));
  const isAll = rows.every((row) => keys.has(rowKey(row)));
  function summary() {
    if (search?.isRunning) return `Searching… ${number(search.found)} found`;
    const count = `${number(selected.length)} selected`;
    if (!isNamed) return selected.length ? count : "";
    if (search.isComplete)
      return `${count}: all of this name${isFiltered ? " that match the filter" : ""}`;
    const why = search.problem ?? "the search has reached its limit";
    return `${count}, but there may be more of this name: ${why}`;
  }
  const selectAll = html`<button type="button" aria-busy=${!!search?.isRunning} onClick=${() => selectNamed(name)}>
    Select all named ${shorten(name ?? "", 30)}
  </button>`;
  const [queue, otherQueue] = new Set(selected.map((row) => row.queue));
  // With a filter, the button would reach tasks that the user has excluded.
  const cancelsAll = !isFiltered && !otherQueue && selected.some(isUnfinished);
  const cancelAll = html`<${CancelMany} queue=${queue} name=${name} onRun=${() => select([])}
    label="Cancel all named ${shorten(name ?? "", 30)}" />`;
  return html`<div class="selection ${selected.length ? "active" : ""}" role="group" aria-label="Selection">
    <label>
      <input type="checkbox" checked=${isAll} indeterminate=${!isAll && selected.length > 0}
        onChange=${() => select(selected.length ? [] : rows)} />
      ${selected.length ? "Select none" : "Select all shown"}
    </label>
    <span role="status" class=${isNamed && !search.isComplete ? "incomplete" : "muted"}>${summary()}</span>
    ${names.size === 1 && name && [selectAll, cancelsAll && cancelAll]}
    ${!search?.isRunning && selectionActions(selected, () => select([]))}
  </div>`;
}

/**
 * A table of task rows. An open row stays on the page after it has left the listing, and then shows
 * how its task has ended. `columns` follow the state. `sourcesFor(name)` returns `{sources, matches}`
 * for a `Scan` of the whole listing for one name. The task `openId` opens once it is listed.
 */
export function TaskTable({ rows, columns = [], empty, sourcesFor, isFiltered, openId }) {
  const [open, setOpen] = useState(null);
  const linked = openId && rows.find((row) => taskIdOf(row) === openId);
  useEffect(() => {
    if (linked) setOpen(linked);
  }, [!!linked]);
  const [chosen, setSelected] = useState([]);
  const byKey = new Map(rows.map((row) => [rowKey(row), row]));
  const sameMessage = open && rows.find((row) => messageKey(row) === messageKey(open));
  const openKey = open && rowKey(byKey.get(rowKey(open)) ?? sameMessage ?? open);
  const status = useStatus(open);
  const current = withStatus(open, byKey.get(openKey), status.data);
  const now = useOutdatedAt() ?? Date.now(); // The timers of outdated rows stand still.
  const statusProblem = html`<${ReadProblem} poll=${{ error: status.error }}
    title="The task's current status could not be read" />`;
  const listed = rows.map((row) => ({ key: rowKey(row), row }));
  if (open && !byKey.has(openKey)) listed.unshift({ key: openKey, row: open });
  const items = listed.map(({ key, row }) => ({ key, row: key === openKey ? current : row }));
  const selected = chosen.map((row) => byKey.get(rowKey(row)) ?? row);
  const selectedKeys = new Set(selected.map(rowKey));

  function checkbox({ key, row }) {
    const isSelected = selectedKeys.has(key);
    const toggle = () =>
      setSelected(
        isSelected ? selected.filter((one) => rowKey(one) !== key) : [...selected, byKey.get(key)],
      );
    return html`<input type="checkbox" aria-label="Select ${taskIdOf(row)}" checked=${isSelected}
      disabled=${!isSelected && !byKey.has(key)} onChange=${toggle} />`;
  }
  const expander = ({ key, row }) =>
    html`<button type="button" class="expand" aria-expanded=${key === openKey}
      onClick=${() => setOpen(key === openKey ? null : row)}>${shortId(row)}</button>`;
  const all = [
    [html`<span class="hidden">Select</span>`, checkbox, "select"],
    [
      rows.some(({ task }) => task) ? "Task" : "Message",
      (item) => taskLines(item.row, expander(item)),
      "subject",
    ],
    ["State", ({ row }) => stateLines(row, remedy(row), now), "state"],
    ...columns
      .filter(Boolean)
      .map(([heading, cell, kind]) => [heading, ({ row }) => cell(row), kind]),
    ["Action", ({ row }) => rowActions(row), "number action"],
  ];
  const bar = html`<${SelectionBar} rows=${rows} selected=${selected} setSelected=${setSelected}
    sourcesFor=${sourcesFor} isFiltered=${isFiltered} />`;
  return html`<div class="task-table">
    ${(rows.length > 0 || selected.length > 0) && bar}
    <${Table} columns=${all} rows=${items} rowKey=${({ key }) => key} empty=${empty}
      detail=${({ key, row }) => key === openKey && [statusProblem, details(row, !!status.data)]} />
  </div>`;
}
