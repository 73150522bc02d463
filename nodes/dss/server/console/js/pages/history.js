// A queue's history of ended tasks, and the settings that turn it on.

import { field } from "../actions.js";
import { Card, code, Empty, Loaded, Search, Select } from "../components.js";
import { bytes, duration, number } from "../format.js";
import { html, useEffect, useRef, useState } from "../preact.js";
import { link, setParameters } from "../router.js";
import { ChangeSettings } from "../settings.js";
import { pageFooter, searchField, usePage } from "../tasks/paging.js";
import { ENDINGS, stateOptions } from "../tasks/rows.js";
import { historySource, NOT_SEARCHED, searchQuery } from "../tasks/scan.js";
import { TaskTable } from "../tasks/table.js";

const HOUR_MS = 3600000;
const MIB = 2 ** 20;
const DEFAULT_HOURS = 24;
const DEFAULT_BYTES = 2 ** 30;

const took = ({ state, started_at_ms: start, ended_at_ms: end }) =>
  duration(start && end && state !== "acknowledged" ? Math.max(0, end - start) : null);
const COLUMNS = [
  ["Attempts", ({ attempts }) => number(attempts), "number wide"],
  ["Took", took, "number wide"],
];

export function historyText({ history_ms, history_max_bytes }) {
  if (!history_ms) return "Off";
  return `${duration(history_ms)}, up to ${bytes(history_max_bytes ?? DEFAULT_BYTES)}`;
}

function historyDialog({ history_ms: ms, history_max_bytes: maxBytes }, isOwned) {
  const input = (label, id, more) => field(label, id, { type: "number", step: "any", ...more });
  return {
    text: ms
      ? "Lower limits delete the oldest entries. Without a time, the whole history is deleted."
      : "From now on, the queue keeps each ended task on disk, with its arguments and outcome.",
    fields: [
      input("Keep for, in hours", "hours", {
        min: 0.0003,
        required: !ms,
        defaultValue: ms ? ms / HOUR_MS : DEFAULT_HOURS,
        disabled: isOwned("history_ms"),
      }),
      input("Maximum size, in MiB", "mib", {
        min: 1 / MIB,
        placeholder: DEFAULT_BYTES / MIB,
        defaultValue: maxBytes ? maxBytes / MIB : "",
        disabled: isOwned("history_max_bytes"),
      }),
    ],
  };
}

export function HistorySettings({ queue: { name, settings } }) {
  const changes = ({ hours, mib }) => ({
    history_ms: hours ? Math.round(hours * HOUR_MS) : null,
    history_max_bytes: mib ? Math.round(mib * MIB) : null,
  });
  const done = (changed) =>
    changed.history_ms
      ? `${name} keeps a history of ${historyText(changed)}`
      : `${name} has no history now`;
  return html`<${ChangeSettings} queue=${name} label=${settings.history_ms ? "Change history" : "Turn on history"}
    title="History of ${name}" names=${() => ["history_ms", "history_max_bytes"]}
    dialog=${historyDialog} changes=${changes} done=${done} />`;
}

/** A field that sets the route parameter `parameter` to a Unix time in ms. */
function TimeField({ label, parameter, value }) {
  const input = useRef();
  // The field is not controlled, because a render would discard a half-typed time.
  useEffect(() => {
    if (document.activeElement === input.current) return;
    const date = new Date(Number(value));
    const local = new Date(date - date.getTimezoneOffset() * 60000);
    input.current.value = local.toJSON()?.slice(0, 16) ?? "";
  }, [value]);
  function change({ target }) {
    const unixMs = new Date(target.value).getTime();
    // While a year is being typed, it is still before 1970.
    if (!target.value || unixMs >= 0) setParameters({ [parameter]: unixMs || null, cursor: null });
  }
  return html`<label>${label}
    <input type="datetime-local" ref=${input} onChange=${change} />
  </label>`;
}

export function History({ queue, parameters }) {
  const { search, name, id, key, state, since_ms, until_ms, cursor } = parameters;
  const query = { ...searchQuery(parameters), name, id, key, state, since_ms, until_ms };
  const isFiltered = Object.values(query).some((value) => value != null);
  const poll = usePage(historySource(queue.name, query), query, cursor, search || name || id);
  const sourcesFor = (wanted) => ({
    sources: [historySource(queue.name, { ...query, name: wanted })],
  });
  const [startsOpen] = useState([name, id, key, since_ms, until_ms].some(Boolean));
  const isOn = !!queue.settings.history_ms;
  const page = (found) => {
    const nothing = found.next ? "No match so far" : "No ended task matches";
    const empty = html`<${Empty} title=${isFiltered ? nothing : "No ended tasks"}>${query.search && NOT_SEARCHED}<//>`;
    return html`<${TaskTable} rows=${found.rows} columns=${COLUMNS} empty=${empty}
        sourcesFor=${sourcesFor} isFiltered=${isFiltered} />
      ${pageFooter(found, cursor)}`;
  };
  const exact = (label, parameter) =>
    html`<label>${label}<${Search} label=${label} placeholder="Exact" parameter=${parameter} value=${query[parameter]} /></label>`;
  const off = html`<p class="notice info search-stopped">
    This queue keeps no history, so only its dead letters are listed. Turn it on here, or with${" "}
    ${code("queue.create(history=86400)")} or a worker's ${code("queue_settings")}.
  </p>`;
  const actions = html`
    ${isFiltered && html`<a href=${link("queues", queue.name, { tab: "history" })}>Clear filter</a>`}
    ${searchField(parameters)}
    <${Select} label="State" parameter="state" value=${state} options=${[["", "All states"], ...stateOptions(ENDINGS)]} />
    <${HistorySettings} queue=${queue} />`;
  const { history = 0, history_bytes = 0 } = queue.stats;
  const note =
    isOn &&
    `Most recently sent first. Stored: ${number(history)} (${bytes(history_bytes)}). Retention: ${historyText(queue.settings)}.`;
  return html`<${Card} title="History" note=${note} actions=${actions}>
    ${!isOn && off}
    <details class="filters" open=${startsOpen}>
      <summary>More filters</summary>
      <div>
        ${exact("Task name", "name")}${exact("Id", "id")}${exact("Key", "key")}
        <${TimeField} label="Ended after" parameter="since_ms" value=${since_ms} />
        <${TimeField} label="Ended before" parameter="until_ms" value=${until_ms} />
      </div>
    </details>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}
