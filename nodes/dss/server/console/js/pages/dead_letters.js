// A queue's dead letters: grouped by reason, and listed for redrive or deletion.

import { Action } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { badge, Card, Empty, Loaded, muted, nameLink, Search, Table } from "../components.js";
import { number, plural, shorten } from "../format.js";
import { html } from "../preact.js";
import { loadPreview } from "../preview.js";
import { link } from "../router.js";
import { BODY_BYTES_MAX, pageFooter, searchField, usePage } from "../tasks/paging.js";
import { deadSource, NOT_SEARCHED, searchFor, searchQuery } from "../tasks/scan.js";
import { TaskTable } from "../tasks/table.js";

const CAUSES = {
  nacked: "Failed every attempt",
  rejected: "Rejected",
  expired: "Timed out",
  ttl: "TTL expired",
};
const reasonOf = ({ reason }) => (reason ? shorten(reason, 160) : muted("No reason given"));
const causeOf = (cause, exhausted) => badge(CAUSES[exhausted ? "nacked" : cause] ?? "Unknown");

/** Redrives or drops the dead letters in the queue `holder` that meet `match`, or else all. */
function BulkAction({ operation, label, what, holder, match }) {
  const isDrop = operation === "drop";
  async function run(_, { queues, data: { cutoff, exceptions = [] } }) {
    const selection = match ? { match } : { all: true };
    const { count } = await queues.post(path`queues/${holder}/dead/${operation}`, {
      ...selection,
      cutoff,
    });
    const title = `${isDrop ? "Deleted" : "Redrove"} ${plural(count, "dead letter")}`;
    if (!exceptions.length) return title;
    const details = exceptions.map((text) => html`<p class="notice info">${text}</p>`);
    return { title, details, text: `${title}. ${exceptions.join(" ")}` };
  }
  const confirm = {
    title: `${isDrop ? "Delete" : "Redrive"} ${what}?`,
    load: () => loadPreview(holder, operation, match),
  };
  return html`<${Action} label=${label} scope=${["queue.manage", holder]} tone=${isDrop ? "danger" : ""}
    confirm=${confirm} run=${run} />`;
}

export function DeadLetters({ queue, parameters }) {
  const { reason, cause, contains, group, source, search, cursor } = parameters;
  // With a dead-letter queue, the failed messages are stored there.
  const target = queue.settings.dead_letter_queue;
  const moved = target && !queue.stats.dead;
  const holder = moved ? target : queue.name;
  const route = path`queues/${holder}`;
  const scope = { source: moved ? queue.name : source };
  const match = { reason, cause, contains, group, ...scope };
  const isFiltered = [reason, cause, contains, group].some((value) => value != null);
  const groups = usePoll(() => queues.get(`${route}/dead/reasons`, scope), [route, scope]);
  const query = { ...match, ...searchQuery(parameters), body_bytes_max: BODY_BYTES_MAX };
  const poll = usePage(deadSource(holder, query), query, cursor, search);
  const sourcesFor = (name) => ({
    sources: [deadSource(holder, { ...query, ...searchFor(name, query), body_bytes_max: 0 })],
  });

  const bulk = (operation, label, what, wanted) =>
    html`<${BulkAction} operation=${operation} label=${label} what=${what} holder=${holder} match=${wanted} />`;
  const everything = isFiltered || match.source ? match : undefined;
  const [suffix, what] = isFiltered
    ? ["matching", "the dead letters that match the filter"]
    : ["all", `the dead letters of ${match.source ?? queue.name}`];
  const tab = (more) => link("queues", queue.name, { tab: "dead", ...more });
  const onEverything = html`${bulk("redrive", `Redrive ${suffix}`, what, everything)}
    ${bulk("drop", `Delete ${suffix}`, what, everything)}`;
  // The nodes cannot redrive or delete by a search, so its results must be selected.
  const actions = html`
    ${(isFiltered || search) && html`<a href=${tab()}>Clear filter</a>`}
    ${searchField(parameters)}
    <${Search} label="Search in reasons" parameter="contains" value=${contains} />
    ${!search && onEverything}`;

  const groupColumns = [
    ["Reason", (one) => html`<a href=${tab(one.match)}>${reasonOf(one)}</a>`],
    ["Cause", ({ cause, exhausted }) => causeOf(cause, exhausted), "wide"],
    ["Count", ({ count }) => number(count), "number"],
    ["Action", (one) => bulk("redrive", "Redrive group", "this group", one.match), "number"],
  ];
  const letterColumns = [
    ["Cause", ({ message }) => causeOf(message.cause, message.report?.exhausted), "wide"],
  ];
  const nothing = ({ isStopped }) => (isStopped ? "No match so far" : "No dead letter matches");
  const hasOthers = !scope.source && queue.stats.dead_from_others > 0;
  const none = hasOthers ? "No dead letters of this queue itself" : "No dead letters";
  const hint = hasOthers
    ? "Select a reason above to list the dead letters from other queues."
    : "A message becomes a dead letter when it is rejected or has used up its delivery attempts.";
  const empty = (found) =>
    html`<${Empty} title=${isFiltered || search ? nothing(found) : none}>${search ? NOT_SEARCHED : hint}<//>`;
  const page = (found) => html`
    <${TaskTable} rows=${found.rows} columns=${letterColumns} empty=${empty(found)}
      sourcesFor=${sourcesFor} isFiltered=${isFiltered || search} />
    ${pageFooter(found, cursor)}`;
  const reasons = ({ items, other }) =>
    items.length > 0 &&
    html`<${Card} title="By reason" note=${other > 0 && `${number(other)} more have other reasons`}>
    <${Table} columns=${groupColumns} rows=${items} rowKey=${(one) => JSON.stringify(one.match)} />
  <//>`;
  const note = target && html`Failed messages move to ${nameLink("queues", target)}.`;
  return html`
    <${Loaded} poll=${groups} title="The reasons could not be read" isQuiet>${reasons}<//>
    <${Card} title="Dead letters" note=${note} actions=${actions}><${Loaded} poll=${poll}>${page}<//><//>`;
}
