// Cancels all tasks of a queue that match, with one request. Unlike a selection of rows, this also
// keeps the workers from starting the matches meanwhile.

import { Action, field } from "../actions.js";
import { path, queues } from "../api.js";
import { plural, sentence, shorten } from "../format.js";
import { html } from "../preact.js";

const CONDITIONS = { state: "in the state", key: "with the key", search: "that match" };

function report(counts) {
  const tasks = (count) => plural(count, "task");
  const { cancelled, cancelling, finished, ended_workflows, not_notified } = counts;
  const title = `Cancelled ${tasks(cancelled)}`;
  const problems = [
    cancelling &&
      `${tasks(cancelling)} did not stop in time, and may still succeed, but will not be retried`,
    finished && `${tasks(finished)} ended in another way first`,
    ended_workflows && `The rest of the chains or chords of ${tasks(ended_workflows)} does not run`,
    not_notified &&
      `The callers of ${tasks(not_notified)} are not notified: ${counts.not_notified_reason}`,
  ]
    .filter(Boolean)
    .map(sentence);
  if (!problems.length) return title;
  const details = problems.map((text) => html`<p class="notice warn">${text}</p>`);
  return { title, details, text: `${title}. ${problems.join(" ")}` };
}

/** `filter` has a listing's conditions. Without `name`, the confirmation has a field for one. */
export function CancelMany({ queue, label, name, filter = {}, onRun }) {
  const conditions = Object.entries(CONDITIONS)
    .filter(([key]) => filter[key])
    .map(([key, words]) => `${words} “${shorten(filter[key], 80)}”`);
  async function run(values) {
    const wanted = name ?? (values.name || undefined);
    const body = { ...filter, name: wanted, all: !wanted && !conditions.length };
    const counts = await queues.post(path`queues/${queue}/tasks/cancel-many`, body);
    onRun?.();
    return report(counts);
  }
  const what = ["tasks", name && `named ${shorten(name, 80)}`, `of ${queue}`, ...conditions];
  const confirm = {
    title: `Cancel all ${what.filter(Boolean).join(" ")}?`,
    text: "This includes those that are not shown. A waiting task never runs. A running one is interrupted, which can leave its work half done, and is not retried.",
    fields: !name && field("Only those with this name", "name", { placeholder: "Any name" }),
    dismiss: "Back",
  };
  return html`<${Action} label=${label} tone="danger" scope=${["queue.manage", queue]}
    confirm=${confirm} run=${run} />`;
}
