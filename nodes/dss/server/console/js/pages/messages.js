// Browses and searches a queue's messages without receiving them.

import { Card, Empty, Loaded, Search, Select } from "../components.js";
import { ago, number } from "../format.js";
import { html } from "../preact.js";
import { CancelMany } from "../tasks/cancel_many.js";
import { BODY_BYTES_MAX, pageFooter, searchField, usePage } from "../tasks/paging.js";
import { messageSource, NOT_SEARCHED, searchFor, searchQuery } from "../tasks/scan.js";
import { TaskTable } from "../tasks/table.js";
import { KeyCard } from "./keys.js";

/** The conditions by which the nodes can filter. */
const FILTERS = [
  ["", "All states"],
  ["ready", "Waiting: ready"],
  ["delayed", "Waiting: delayed"],
  ["behind", "Waiting: behind a key"],
  ["leased", "Running or prefetched"],
];
const COLUMNS = [
  ["Attempts", ({ attempts }) => number(attempts), "number wide"],
  ["Sent", ({ sent_at_ms }) => ago(sent_at_ms && Date.now() - sent_at_ms), "number wide"],
];

export function Messages({ queue, parameters }) {
  const { state, key, cursor } = parameters;
  const filter = { state, key, ...searchQuery(parameters) };
  const { search } = filter;
  const isFiltered = state || search || key;
  const query = { ...filter, body_bytes_max: BODY_BYTES_MAX };
  const poll = usePage(messageSource(queue.name, query), query, cursor, search);
  const sourcesFor = (name) => ({
    sources: [
      messageSource(queue.name, { ...query, ...searchFor(name, query), body_bytes_max: 0 }),
    ],
  });
  const filters = html`${searchField(parameters)}
    <${Search} label="Key" parameter="key" value=${key} />
    <${Select} label="State" parameter="state" value=${state} options=${FILTERS} />
    <${CancelMany} queue=${queue.name} filter=${filter} label="Cancel ${isFiltered ? "matching" : "all"}" />`;
  const page = (found) => {
    const nothing = found.isStopped ? "No match so far" : "No message matches";
    const empty = html`<${Empty} title=${search ? nothing : "No messages"}>${search && NOT_SEARCHED}<//>`;
    return html`<${TaskTable} rows=${found.rows} columns=${COLUMNS} empty=${empty}
        sourcesFor=${sourcesFor} isFiltered=${isFiltered} />
      ${pageFooter(found, cursor)}`;
  };
  return html`${key && html`<${KeyCard} queue=${queue} name=${key} />`}
  <${Card} title="Messages" note="Oldest first. Viewing does not consume them." actions=${filters}>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}
