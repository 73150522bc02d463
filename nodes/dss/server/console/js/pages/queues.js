// The list of queues, and the tab with the hash ring.

import { Action, field } from "../actions.js";
import { path, queues, usePoll } from "../api.js";
import {
  badge,
  Card,
  Choice,
  code,
  Empty,
  Header,
  Loaded,
  muted,
  nameLink,
  Pager,
  Search,
  Table,
  Tabs,
} from "../components.js";
import { duration, number, plural, rate } from "../format.js";
import { html } from "../preact.js";
import { link } from "../router.js";
import { Ring } from "./ring.js";

const PAGE_SIZE = 50;
const SORTS = [
  [null, "Name"],
  ["ready", "Depth"],
  ["age", "Oldest"],
  ["dead", "Dead letters"],
];
/** Without a quorum, a queue's counts lack some partitions, so a zero means nothing. */
function count(value, { leaderless_partitions: leaderless }) {
  if (leaderless) return value ? `about ${number(value)}` : muted("–");
  return value ? number(value) : muted(0);
}
export const waitingCount = ({ ready, delayed = 0, behind = 0 }) => ready + delayed + behind;
const waitingCell = (queue) => [
  count(waitingCount(queue), queue),
  queue.delayed > 0 && html`<div class="muted process">${number(queue.delayed)} delayed</div>`,
];
const deadLink = ({ name, dead }) =>
  html`<a href=${link("queues", name, { tab: "dead" })}>${badge(number(dead), "bad")}</a>`;
const stateBadge = ({ leaderless_partitions, paused, throttled, dead_from_others: moved }) =>
  (leaderless_partitions > 0 && badge("No quorum", "bad")) ||
  (paused && badge("Paused", "warn")) ||
  (throttled > 0 && badge("Limited")) ||
  (moved > 0 && badge("Dead-letter queue"));
const COLUMNS = [
  ["Queue", (queue) => [nameLink("queues", queue.name), " ", stateBadge(queue)]],
  ["Waiting", waitingCell, "number"],
  ["Running", (queue) => count(queue.leased, queue), "number wide"],
  ["Dead", (queue) => (queue.dead ? deadLink(queue) : count(0, queue)), "number"],
  ["Sent", ({ sentRate }) => rate(sentRate), "number wide"],
  ["Acked", ({ ackRate }) => rate(ackRate), "number wide"],
  ["Oldest ready", ({ oldest_ready_age_ms }) => duration(oldest_ready_age_ms), "number wide"],
  ["Consumers", (queue) => count(queue.consumers, queue), "number"],
];

/** Adds `sentRate` and `ackRate` to a queue's counters, by comparison with the `previous` ones. */
export function withRates(queue, previous, at = Date.now()) {
  const perSecond = (field) =>
    previous && Math.max(0, ((queue[field] - previous[field]) * 1000) / (at - previous.at));
  return { ...queue, at, sentRate: perSecond("sent"), ackRate: perSecond("acked") };
}

export function Queues({ parameters }) {
  const tabs = [
    [null, "Queues"],
    ["ring", "Hash ring"],
  ];
  return html`
    <${Header} title="Queues"><${CreateQueue} /><//>
    <${Tabs} section="queues" value=${parameters.tab} tabs=${tabs} />
    <${parameters.tab === "ring" ? Ring : QueueList} ...${parameters} />`;
}

function CreateQueue() {
  const whole = { type: "number", min: 1, required: true };
  const confirm = {
    title: "Create a queue",
    fields: [
      field("Name", "name", { required: true, maxlength: 256 }),
      field("Visibility timeout, in seconds", "visibility", { ...whole, defaultValue: 30 }),
      field("Delivery attempts", "deliveries", { ...whole, defaultValue: 20 }),
    ],
  };
  let attempted;
  async function create({ name, visibility, deliveries }, { id, queues: writes }) {
    // The request below would change the settings of an existing queue.
    const found = await queues.get(path`queues/${name}`).catch((error) => {
      if (error.code !== "unknown_queue") throw error;
    });
    const isOwn = attempted === `${id} ${name}`; // This dialog has created it, and lost the response.
    if (found && !isOwn) throw new Error(`The queue ${name} exists already. Choose another name`);
    attempted = `${id} ${name}`;
    const settings = { visibility_ms: visibility * 1000, max_deliveries: Number(deliveries) };
    await writes.patch(path`queues/${name}`, settings);
    window.location.hash = link("queues", name);
    return `Created ${name}`;
  }
  return html`<${Action} label="Create queue" scope=${["queue.create"]} confirm=${confirm}
    run=${create} />`;
}

function QueueList({ prefix, sort, cursor }) {
  const query = { prefix, sort, cursor, limit: PAGE_SIZE };
  async function load(previous) {
    const page = await queues.get("queues", query);
    const earlier = new Map(previous?.items.map((queue) => [queue.name, queue]));
    return { ...page, items: page.items.map((queue) => withRates(queue, earlier.get(queue.name))) };
  }
  const poll = usePoll(load, [query]);
  const filters = html`
    <${Search} label="Search by prefix" parameter="prefix" value=${prefix} />
    <${Choice} label="Sort by" parameter="sort" value=${sort} options=${SORTS} />`;
  const empty = html`<${Empty} title=${prefix ? "No queue matches" : "There are no queues yet"}>
    Create one with ${code("dss queue create NAME")}, or run ${code("dss demo")}.
  <//>`;
  const page = ({ items, next }) => html`
    <${Table} columns=${COLUMNS} rows=${items} rowKey=${(queue) => queue.name} empty=${empty} />
    <${Pager} cursor=${cursor} next=${next} />`;
  const note = poll.data?.total > 0 && plural(poll.data.total, "queue");
  return html`<${Card} title="All queues" note=${note} actions=${filters}>
    <${Loaded} poll=${poll}>${page}<//>
  <//>`;
}
