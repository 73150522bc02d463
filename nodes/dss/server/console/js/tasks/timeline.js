// The steps of a workflow's run, and the links between a run and its children.

import { badge } from "../components.js";
import { dateTime, duration, number, plural, shortenMiddle, withoutOverrides } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";
import { STATES } from "./rows.js";

const STEP_STATES = {
  ...STATES,
  timed_out: ["Timed out", "warn"],
  received: ["Received", ""],
  unfinished: ["Unfinished", "info"],
};
const CHILD_STATES = ["succeeded", "failed", "cancelled", "unfinished"];

const stateBadge = (state) =>
  badge(...(Object.hasOwn(STEP_STATES, state) ? STEP_STATES[state] : [state]));

/** Links to a search that opens the task's details. */
export const taskLink = ({ queue, id }, text = id) =>
  html`<span>
    <a href=${link("tasks", null, { search: id, prefix: queue, open: id })}><code>${text}</code></a>
    ${" "}in ${withoutOverrides(queue)}
  </span>`;

function timesOf({ started_at_ms, ended_at_ms, due_at_ms }) {
  const end = ended_at_ms
    ? `took ${duration(Math.max(0, ended_at_ms - started_at_ms))}`
    : due_at_ms && `until ${dateTime(due_at_ms)}`;
  return [dateTime(started_at_ms), end].filter(Boolean).join(", ");
}

function childList(children) {
  const { total, sample } = children;
  if (!total) return html`<small>No children</small>`;
  const counts = CHILD_STATES.filter((state) => children[state]).map(
    (state) => `${number(children[state])} ${state}`,
  );
  const item = (child) =>
    html`<li key=${child.index}>
      ${stateBadge(child.state)} #${child.index} ${taskLink(child, shortenMiddle(child.id, 13))}
    </li>`;
  return html`<details>
    <summary>Children: ${counts.join(", ")}</summary>
    <ul>
      ${sample.map(item)}
      ${total > sample.length && html`<li class="muted">and ${number(total - sample.length)} more</li>`}
    </ul>
  </details>`;
}

function stepItem(step) {
  const { name, type, state, error, children } = step;
  return html`<li>
    ${stateBadge(state)}
    <div>
      <strong>${withoutOverrides(name)}</strong>${" "}<span class="muted">${type}</span>
      <small>${timesOf(step)}</small>
      ${error && html`<small class=${state === "failed" ? "bad" : ""}>${withoutOverrides(error)}</small>`}
      ${children && childList(children)}
    </div>
  </li>`;
}

export function timeline({ steps, earlier_steps }) {
  if (!steps?.length) return null;
  return html`<ol class="run-steps" aria-label="Steps">
    ${earlier_steps > 0 && html`<li><div class="muted">${plural(earlier_steps, "earlier step")}</div></li>`}
    ${steps.map(stepItem)}
  </ol>`;
}
