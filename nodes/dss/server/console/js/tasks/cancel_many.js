// Cancels all tasks of a queue that match, with one request. This keeps the workers from starting the matches meanwhile.

import { Action, field } from "../actions.js";
import { path } from "../api.js";
import { plural, sentence, shorten } from "../format.js";
import { html } from "../preact.js";
import { loadPreview } from "../preview.js";
import { CANCEL_EFFECT, cancellationProblems } from "./operations.js";

const CONDITIONS = { state: "in the state", key: "with the key", search: "that match" };

function report(counts) {
  const title = `Cancelled ${plural(counts.cancelled, "task")}`;
  const problems = cancellationProblems(counts).map(({ text, count }) =>
    sentence(`${text} (${plural(count, "task")})`),
  );
  if (!problems.length) return title;
  const details = problems.map((text) => html`<p class="notice warn">${text}</p>`);
  return { title, details, text: `${title}. ${problems.join(" ")}` };
}

/** `filter` has a listing's conditions. Without `name`, the confirmation has a field for one. */
export function CancelMany({ queue, label, name, filter = {}, onRun }) {
  const conditions = Object.entries(CONDITIONS)
    .filter(([key]) => filter[key])
    .map(([key, words]) => `${words} “${shorten(filter[key], 80)}”`);
  const nameIn = (values) => name ?? (values.name || undefined);
  async function run(values, { queues }) {
    const wanted = nameIn(values);
    const body = { ...filter, name: wanted, all: !wanted && !conditions.length };
    const counts = await queues.post(path`queues/${queue}/tasks/cancel-many`, body);
    onRun?.();
    return report(counts);
  }
  const what = ["tasks", name && `named ${shorten(name, 80)}`, `of ${queue}`, ...conditions];
  const confirm = {
    title: `Cancel all ${what.filter(Boolean).join(" ")}?`,
    text: CANCEL_EFFECT,
    load: (values) => loadPreview(queue, "cancel", { ...filter, name: nameIn(values) }),
    loadsOnInput: true,
    fields: !name && field("Only those with this name", "name", { placeholder: "Any name" }),
    dismiss: "Back",
  };
  return html`<${Action} label=${label} tone="danger" scope=${["queue.manage", queue]}
    confirm=${confirm} run=${run} />`;
}
