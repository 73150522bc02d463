// A queue's dead letters: grouped by reason, and listed for redrive or deletion.

import { Action } from "../actions.js";
import { firstFilledPage, path, queues, usePoll } from "../api.js";
import {
  badge,
  Card,
  Empty,
  Loaded,
  muted,
  nameLink,
  Pager,
  Search,
  Table,
} from "../components.js";
import { ago, number, plural } from "../format.js";
import { html, useState } from "../preact.js";
import { link } from "../router.js";
import { MessageTable, PAGE } from "./messages.js";

const CAUSES = {
  nacked: "Failed every attempt",
  rejected: "Rejected",
  expired: "Timed out",
  ttl: "TTL expired",
};
const reasonOf = ({ reason }) => reason ?? muted("No reason given");

export function DeadLetters({
  queue,
  parameters: { reason, cause, contains, group, source, cursor },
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
  const query = { ...match, cursor, ...PAGE };
  const load = (from) => queues.get(`${route}/dead`, { ...query, cursor: from });
  const poll = usePoll(() => firstFilledPage(load, cursor), [route, query]);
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
  const redrive = (label, what, body) => {
    const text = "They return to their queue with a new set of delivery attempts.";
    const confirm = what && { title: `Redrive ${what}?`, text };
    return html`<${Action} label=${label} scope=${manage} confirm=${confirm}
      run=${run("redrive", body)} />`;
  };
  const everything = isFiltered || match.source ? { match } : { all: true };
  const [suffix, what, body] = ids.length
    ? ["selected", plural(ids.length, "selected dead letter"), { ids }]
    : isFiltered
      ? ["matching", "all dead letters that match the filter", everything]
      : ["all", `all dead letters of ${queue.name}`, everything];
  const deletion = { title: `Delete ${what}?`, text: "This cannot be undone." };
  const tab = (more) => link("queues", queue.name, { tab: "dead", ...more });
  const actions = html`
    ${isFiltered && html`<a href=${tab()}>Clear filter</a>`}
    <${Search} label="Search in reasons" parameter="contains" value=${contains} />
    ${redrive(`Redrive ${suffix}`, what, body)}
    <${Action} label="Delete ${suffix}" scope=${manage} tone="danger" confirm=${deletion}
      run=${run("drop", body)} />`;

  const groupColumns = [
    ["Reason", (one) => html`<a href=${tab(one.match)}>${reasonOf(one)}</a>`],
    ["Cause", ({ cause }) => badge(CAUSES[cause] ?? "Unknown"), "wide"],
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
    ["Failed", ({ dead_ms }) => ago(dead_ms), "number wide"],
    [
      "Action",
      ({ id, gone }) => (gone ? badge("Gone") : redrive("Redrive", null, { ids: [id] })),
      "number",
    ],
  ];
  const empty = html`<${Empty} title=${isFiltered ? "No dead letter matches" : "No dead letters"}>
    A message becomes a dead letter when it is rejected or has used up its delivery attempts.
  <//>`;
  const page = ({ items, next }) => html`
    <${MessageTable} items=${items} before=${[["Select", select]]} after=${letterColumns} empty=${empty} />
    <${Pager} cursor=${cursor} next=${next} />`;
  const { items = [], other } = groups.data ?? {};
  const reasons = html`<${Card} title="By reason" note=${other > 0 && `${number(other)} more have other reasons`}>
    <${Table} columns=${groupColumns} rows=${items} rowKey=${(one) => JSON.stringify(one.match)} />
  <//>`;
  const note = target && html`Failed messages move to ${nameLink("queues", target)}.`;
  return html`
    ${items.length > 0 && reasons}
    <${Card} title="Dead letters" note=${note} actions=${actions}><${Loaded} poll=${poll}>${page}<//><//>`;
}
