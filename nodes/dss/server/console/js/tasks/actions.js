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

function batchesOf(rows, sizeOf = () => 1) {
  // One batch cannot mix a queue's own dead letters with those that were moved to it.
  const groupOf = (row) => (sizeOf(row) > 1 ? `${row.queue}\n${holderOf(row)}` : "");
  return [...Map.groupBy(rows, groupOf).values()].flatMap((group) => {
    const size = sizeOf(group[0]);
    return Array.from({ length: Math.ceil(group.length / size) }, (_, at) =>
      group.slice(at * size, (at + 1) * size),
    );
  });
}

/** Returns the latest row of each task. Celery and Dramatiq have a row for each attempt. */
function latestOfEachTask(rows) {
  const tasks = Map.groupBy(rows, (row) => `${row.queue}\n${taskIdOf(row)}`);
  const later = (a, b) => (b.sent_at_ms > a.sent_at_ms ? b : a);
  return [...tasks.values()].map((attempts) => attempts.reduce(later));
}

/** Runs an operation on all rows. Returns how many have succeeded, and the problems by their text. */
async function apply(operation, rows, context) {
  const { showProgress, signal } = context;
  let title;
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
      const result = await operation.run(batch, context);
      succeeded += result.count;
      title = result.title;
      failures = 0;
      for (const { text, count } of result.problems ?? []) {
        // A count does not say which rows of a batch it includes.
        if (count) record(text, count, count === batch.length ? batch : []);
      }
    } catch (error) {
      if (error.status !== 409) failures++; // A conflict concerns only its own task.
      record(error.message, batch.length, batch);
    }
    handled += batch.length;
    if (rows.length > 1) showProgress?.(`${number(handled)} of ${number(rows.length)}…`);
  }
  const sorted = operation.order ? rows.toSorted(operation.order) : rows;
  await forEachLimited(batchesOf(sorted, operation.batch), operation.concurrency ?? 1, runBatch);
  return { succeeded, title, problems: [...problems.values()] };
}

function report({ done, phrase }, rows, { succeeded, title, problems }) {
  const isOne = rows.length === 1;
  if (!problems.length) return `${done} ${isOne ? rowText(rows[0]) : countText(rows)}`;
  const summary = isOne ? null : `${done} ${number(succeeded)} of ${countText(rows)}`;
  const item = ({ text, count, rows: examples }) => html`
    <p class="notice warn">${sentence(shorten(text, 300) + (isOne ? "" : ` (${countText(rows, count)})`))}</p>
    ${examples.length > 0 && rowList(examples, count, false)}`;
  return {
    title:
      summary ??
      title ??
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
  const applicable = rows.filter(operation.appliesTo);
  const suitable = operation.isPerTask ? latestOfEachTask(applicable) : applicable;
  if (!suitable.length) return null;
  const allowed = suitable.filter((row) => allows("queue.manage", holderOf(row)));
  const chosen = allowed.length ? allowed : suitable;
  async function run(_, context) {
    const result = await apply(operation, chosen, context);
    onRun?.();
    return report(operation, chosen, result);
  }
  const names = new Set(chosen.map(({ task }) => task?.name));
  const [name] = names;
  const named = names.size === 1 && name ? ` named ${shorten(name, 80)}` : "";
  const what = chosen.length > 1 ? countText(chosen) + named : `this ${name ? "task" : "message"}`;
  const left = [
    [rows.length - applicable.length, "this does not apply to their state"],
    [applicable.length - suitable.length, "they are earlier attempts of the same task"],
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
