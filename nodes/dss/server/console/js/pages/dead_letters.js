// A queue's dead letters: grouped by reason, and listed for redrive or deletion.

import { Action } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import { badge, Card, Empty, Loaded, muted, nameLink, Search, Table } from "../components.js";
import { ago, number, plural, shorten } from "../format.js";
import { html, useState } from "../preact.js";
import { link } from "../router.js";
import { MessageTable, pageFooter, searchField, usePage } from "./messages.js";

const CAUSES = {
  nacked: "Failed every attempt",
  rejected: "Rejected",
  expired: "Timed out",
  ttl: "TTL expired",
};
const reasonOf = ({ reason }) => (reason ? shorten(reason, 160) : muted("No reason given"));
const causeOf = (cause, exhausted) => badge(CAUSES[exhausted ? "nacked" : cause] ?? "Unknown");

export function DeadLetters({
  queue,
  parameters: { reason, cause, contains, group, source, search, cursor },
}) {
  // With a dead-letter queue, the failed messages are stored there.
  const target = queue.settings.dead_letter_queue;
  const moved = target && !queue.stats.dead;
  const route = moved ? path`queues/${target}` : queue.route;
  const manage = ["queue.manage", moved ? target : queue.name];
  const scope = { source: moved ? queue.name : source };
  const match = { reason, cause, contains, group, ...scope };
  const isFiltered = [reason, cause, contains, group].some((value) => value != null);
  const groups = usePoll(() => queues.get(`${route}/dead/reasons`, scope), [route, scope]);
  const poll = usePage(`${route}/dead`, { ...match, search, cursor });
  const [selected, setSelected] = useState([]);
  const ids = selected.filter((id) => poll.data?.items.some((letter) => letter.id === id));

  const run = (operation, body) => async () => {
    // In a dead-letter queue they are ordinary messages, which are deleted by id with `withdraw`.
    const withdraws = operation === "drop" && body.ids && scope.source;
    const result = await queues.post(
      `${route}/${withdraws ? "withdraw" : `dead/${operation}`}`,
      body,
    );
    const count = result.count ?? result.results.filter(({ ok }) => ok).length;
    return `${operation === "drop" ? "Deleted" : "Redrove"} ${plural(count, "dead letter")}`;
  };
  const redrive = (label, what, body, disabled) => {
    const text = "They return to their queue with a new set of delivery attempts.";
    const confirm = what && { title: `Redrive ${what}?`, text };
    return html`<${Action} label=${label} scope=${manage} confirm=${confirm} disabled=${disabled}
      run=${run("redrive", body)} />`;
  };
  const everything = isFiltered || match.source ? { match } : { all: true };
  // The nodes cannot select by a search, so its results must be selected one by one.
  const needsSelection = !!search && !ids.length;
  const [suffix, what, body] =
    ids.length || search
      ? ["selected", plural(ids.length, "selected dead letter"), { ids }]
      : isFiltered
        ? ["matching", "all dead letters that match the filter", everything]
        : ["all", `all dead letters of ${queue.name}`, everything];
  const deletion = { title: `Delete ${what}?`, text: "This cannot be undone." };
  const tab = (more) => link("queues", queue.name, { tab: "dead", ...more });
  const actions = html`
    ${(isFiltered || search) && html`<a href=${tab()}>Clear filter</a>`}
    ${searchField(search)}
    <${Search} label="Search in reasons" parameter="contains" value=${contains} />
    ${redrive(`Redrive ${suffix}`, what, body, needsSelection)}
    <${Action} label="Delete ${suffix}" scope=${manage} tone="danger" confirm=${deletion}
      disabled=${needsSelection} run=${run("drop", body)} />`;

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
  const select = ({ id }) =>
    html`<input type="checkbox" aria-label="Select ${id}" checked=${ids.includes(id)}
      onChange=${() => setSelected(ids.includes(id) ? ids.filter((one) => one !== id) : [...ids, id])} />`;
  const letterColumns = [
    ["Reason", reasonOf],
    ["Cause", ({ cause, report }) => causeOf(cause, report?.exhausted), "wide"],
    ["Failed", ({ dead_ms }) => ago(dead_ms), "number wide"],
    [
      "Action",
      ({ id, gone }) => (gone ? badge("Gone") : redrive("Redrive", null, { ids: [id] })),
      "number",
    ],
  ];
  const nothing = poll.data?.isStopped ? "No match so far" : "No dead letter matches";
  const hasOthers = !scope.source && queue.stats.dead_from_others > 0;
  const none = hasOthers ? "No dead letters of this queue itself" : "No dead letters";
  const hint = hasOthers
    ? "Select a reason above to list the dead letters from other queues."
    : "A message becomes a dead letter when it is rejected or has used up its delivery attempts.";
  const empty = html`<${Empty} title=${isFiltered || search ? nothing : none}>${hint}<//>`;
  const page = (found) => html`
    <${MessageTable} items=${found.items} before=${[["Select", select]]} after=${letterColumns} empty=${empty} />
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
