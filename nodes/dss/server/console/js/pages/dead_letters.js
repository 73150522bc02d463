// A queue's dead letters: grouped by reason, and listed for redrive or deletion.

import { Action } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { badge, Card, Empty, Loaded, muted, nameLink, Search, Table } from "../components.js";
import { number, plural, shorten } from "../format.js";
import { html } from "../preact.js";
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

export function DeadLetters({ queue, parameters }) {
  const { reason, cause, contains, group, source, search, cursor } = parameters;
  // With a dead-letter queue, the failed messages are stored there.
  const target = queue.settings.dead_letter_queue;
  const moved = target && !queue.stats.dead;
  const holder = moved ? target : queue.name;
  const route = path`queues/${holder}`;
  const manage = ["queue.manage", holder];
  const scope = { source: moved ? queue.name : source };
  const match = { reason, cause, contains, group, ...scope };
  const isFiltered = [reason, cause, contains, group].some((value) => value != null);
  const groups = usePoll(() => queues.get(`${route}/dead/reasons`, scope), [route, scope]);
  const query = { ...match, ...searchQuery(parameters), body_bytes_max: BODY_BYTES_MAX };
  const poll = usePage(deadSource(holder, query), query, cursor, search);
  const sourcesFor = (name) => ({
    sources: [deadSource(holder, { ...query, ...searchFor(name, query), body_bytes_max: 0 })],
  });

  const run = (operation, body) => async () => {
    const { count } = await queues.post(`${route}/dead/${operation}`, body);
    return `${operation === "drop" ? "Deleted" : "Redrove"} ${plural(count, "dead letter")}`;
  };
  const redrive = (label, what, body) => {
    const text = "They return to their queue with a new set of delivery attempts.";
    return html`<${Action} label=${label} scope=${manage} confirm=${{ title: `Redrive ${what}?`, text }}
      run=${run("redrive", body)} />`;
  };
  const everything = isFiltered || match.source ? { match } : { all: true };
  const [suffix, what] = isFiltered
    ? ["matching", "all dead letters that match the filter"]
    : ["all", `all dead letters of ${queue.name}`];
  const deletion = { title: `Delete ${what}?`, text: "This cannot be undone." };
  const tab = (more) => link("queues", queue.name, { tab: "dead", ...more });
  const onEverything = html`${redrive(`Redrive ${suffix}`, what, everything)}
    <${Action} label="Delete ${suffix}" scope=${manage} tone="danger" confirm=${deletion}
      run=${run("drop", everything)} />`;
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
    [
      "Action",
      (one) => redrive("Redrive group", plural(one.count, "dead letter"), { match: one.match }),
      "number",
    ],
  ];
  const letterColumns = [
    ["Cause", ({ message }) => causeOf(message.cause, message.report?.exhausted), "wide"],
  ];
  const nothing = poll.data?.isStopped ? "No match so far" : "No dead letter matches";
  const hasOthers = !scope.source && queue.stats.dead_from_others > 0;
  const none = hasOthers ? "No dead letters of this queue itself" : "No dead letters";
  const hint = hasOthers
    ? "Select a reason above to list the dead letters from other queues."
    : "A message becomes a dead letter when it is rejected or has used up its delivery attempts.";
  const empty = html`<${Empty} title=${isFiltered || search ? nothing : none}>${search ? NOT_SEARCHED : hint}<//>`;
  const page = (found) => html`
    <${TaskTable} rows=${found.rows} columns=${letterColumns} empty=${empty}
      sourcesFor=${sourcesFor} isFiltered=${isFiltered || search} />
    ${pageFooter(found, cursor)}`;
  const { items = [], other } = groups.data ?? {};
  const reasons = html`<${Card} title="By reason" note=${other > 0 && `${number(other)} more have other reasons`}>
    <${Table} columns=${groupColumns} rows=${items} rowKey=${(one) => JSON.stringify(one.match)} />
  <//>`;
  const note = target && html`Failed messages move to ${nameLink("queues", target)}.`;
  return html`
    ${items.length > 0 && reasons}
    <${Card} title="Dead letters" note=${note} actions=${actions}><${Loaded} poll=${poll}>${page}<//><//>`;
}
