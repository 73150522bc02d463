// The buttons that apply an operation to one row or to many, and the report of what it has done.

import { Action } from "../actions.js";
import { forEachLimited } from "../api.js";
import { useScope } from "../cluster.js";
import { number, plural, sentence, shorten } from "../format.js";
import { html } from "../preact.js";
import { CANCEL, OPERATIONS } from "./operations.js";
import { holderOf, rowKey, rowText, stateBadge, taskIdOf, taskLines } from "./rows.js";

const LISTED_MAX = 8;
/** After this many failed requests in a row, the rest would probably fail too. */
const FAILURES_MAX = 5;

const countText = (rows, count = rows.length) =>
  plural(count, rows.every(({ task }) => task) ? "task" : "message");

function batchesOf(rows, size) {
  const groups = Map.groupBy(rows, (row) => (size > 1 ? `${row.queue}\n${holderOf(row)}` : ""));
  return [...groups.values()].flatMap((group) =>
    Array.from({ length: Math.ceil(group.length / size) }, (_, at) =>
      group.slice(at * size, (at + 1) * size),
    ),
  );
}

/** Runs an operation on all rows. Returns how many have succeeded, and the problems by their text. */
async function apply(operation, rows, showProgress, signal) {
  const problems = new Map();
  let [succeeded, handled, failures] = [0, 0, 0];
  function record(text, count, examples) {
    const problem = problems.get(text) ?? { text, count: 0, rows: [] };
    problem.count += count;
    problem.rows = [...problem.rows, ...examples].slice(0, LISTED_MAX);
    problems.set(text, problem);
  }
  async function runBatch(batch) {
    if (signal?.aborted) return record("Skipped, because you stopped", batch.length, batch);
    if (failures >= FAILURES_MAX)
      return record("Skipped after repeated errors", batch.length, batch);
    try {
      const { count, problem } = await operation.run(batch);
      succeeded += count;
      failures = 0;
      // A count does not say which rows of a batch it includes.
      const isExact = batch.length === 1 || !count;
      if (problem) record(problem, batch.length - count || count, isExact ? batch : []);
    } catch (error) {
      if (error.status !== 409) failures++; // A conflict concerns only its own task.
      record(error.message, batch.length, batch);
    }
    handled += batch.length;
    if (rows.length > 1) showProgress?.(`${number(handled)} of ${number(rows.length)}…`);
  }
  const sorted = operation.order ? rows.toSorted(operation.order) : rows;
  await forEachLimited(
    batchesOf(sorted, operation.batch ?? 1),
    operation.concurrency ?? 1,
    runBatch,
  );
  return { succeeded, problems: [...problems.values()] };
}

function report({ done, phrase }, rows, { succeeded, problems }) {
  const isOne = rows.length === 1;
  if (!problems.length) return `${done} ${isOne ? rowText(rows[0]) : countText(rows)}`;
  const summary = isOne ? null : `${done} ${number(succeeded)} of ${countText(rows)}`;
  const item = ({ text, count, rows: examples }) => html`
    <p class="notice warn">${sentence(shorten(text, 300) + (isOne ? "" : ` (${countText(rows, count)})`))}</p>
    ${examples.length > 0 && rowList(examples, count, false)}`;
  return {
    title:
      summary ??
      (succeeded ? `${done}, with a problem` : `Could not ${phrase("it").toLowerCase()}`),
    text: [
      isOne ? `${rowText(rows[0])}:` : `${summary}.`,
      ...problems.slice(0, 2).map(({ text }) => sentence(text)),
    ].join(" "),
    details: problems.slice(0, LISTED_MAX).map(item),
  };
}

function rowList(rows, total = rows.length, showsState = true) {
  const item = (row) =>
    html`<li key=${rowKey(row)}>
      ${taskLines(row, html`<small>${taskIdOf(row)} in ${row.queue}</small>`)}${showsState && stateBadge(row)}
    </li>`;
  const listed = rows.slice(0, LISTED_MAX);
  return html`<ul class="affected" aria-label="Tasks">
    ${listed.map(item)}
    ${total > listed.length && html`<li class="muted">and ${number(total - listed.length)} more</li>`}
  </ul>`;
}

/** A button for those of `rows` to which the operation applies. `onRun` is called at its end. */
function TaskAction({ operation, label, rows, isSelection, onRun }) {
  const allows = useScope();
  const suitable = rows.filter(operation.appliesTo);
  if (!suitable.length) return null;
  const allowed = suitable.filter((row) => allows("queue.manage", holderOf(row)));
  const chosen = allowed.length ? allowed : suitable;
  async function run(_, showProgress, signal) {
    const result = await apply(operation, chosen, showProgress, signal);
    onRun?.();
    return report(operation, chosen, result);
  }
  const names = new Set(chosen.map(({ task }) => task?.name));
  const [name] = names;
  const named = names.size === 1 && name ? ` named ${shorten(name, 80)}` : "";
  const what = chosen.length > 1 ? countText(chosen) + named : `this ${name ? "task" : "message"}`;
  const left = [
    [rows.length - suitable.length, "this does not apply to their state"],
    [suitable.length - chosen.length, "this token may not manage their queue"],
  ].filter(([count]) => count);
  const confirm = {
    title: `${operation.phrase(what)}?`,
    text: operation.effect(chosen),
    fields: html`${rowList(chosen)}
      ${left.map(([count, why]) => html`<p class="muted">Left out: ${number(count)} of the selected, because ${why}.</p>`)}`,
    dismiss: "Back",
    canStop: chosen.length > 1,
  };
  return html`<${Action} label=${label} tone=${operation.tone} run=${run}
    confirm=${(isSelection || operation.asks) && confirm} scope=${["queue.manage", holderOf(chosen[0])]} />`;
}

export function rowActions(row) {
  const button = (operation) => {
    const label = operation === CANCEL && !row.task ? "Cancel message" : operation.label;
    return html`<${TaskAction} key=${operation.done} operation=${operation} label=${label} rows=${[row]} />`;
  };
  return html`<div class="row-actions">${OPERATIONS.filter(({ label }) => label).map(button)}</div>`;
}

export const selectionActions = (rows, onRun) =>
  OPERATIONS.map(
    (operation) => html`<${TaskAction} key=${operation.done} operation=${operation} rows=${rows}
      label=${operation.phrase("selected")} isSelection onRun=${onRun} />`,
  );
