// Searches the tasks of all queues: waiting, running, dead and ended.

import { events, queues } from "../api.js";
import { useScope } from "../cluster.js";
import { Card, Empty, Header, nameLink, Search, Select } from "../components.js";
import { clock, list, number, plural, sentence, shorten } from "../format.js";
import { html, useEffect, useRef, useState } from "../preact.js";
import { statusOf } from "../tasks/operations.js";
import { BODY_BYTES_MAX, searchField } from "../tasks/paging.js";
import {
  ENDINGS,
  fromDeadLetter,
  fromMessage,
  isDeadLetter,
  isUnfinished,
  messageKey,
  stateOptions,
} from "../tasks/rows.js";
import {
  historySource,
  messageSource,
  NOT_SEARCHED,
  Scan,
  searchFor,
  searchQuery,
} from "../tasks/scan.js";
import { useStatuses } from "../tasks/statuses.js";
import { TaskTable } from "../tasks/table.js";

/** The limits of a search, and of each continuation. */
const ROUND = { rowsMax: 100, requestsMax: 200, pageSize: 25 };
const ROWS_MAX = 1000;
const QUEUES_PER_REQUEST = 1000;
const NAMED_MAX = 3;
const DEPARTED_MAX = 100;
/** The form of a message's id, and of the task ids that DSS, Celery and Dramatiq generate. */
const ID_FORM = /^(\d+-\d+|[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12})$/;
const STATE_OPTIONS = [["", "All states"], ...stateOptions(["waiting", "running", ...ENDINGS])];
const COLUMNS = [["Queue", ({ queue }) => nameLink("queues", queue), "queue"]];

async function queueNames(prefix, allows) {
  const names = [];
  let cursor;
  do {
    const page = await queues.get("queues", { prefix, cursor, limit: QUEUES_PER_REQUEST });
    names.push(...page.items.map(({ name }) => name));
    cursor = page.next;
  } while (cursor);
  const readable = names.filter((name) => allows("queue.peek", name));
  return { names: readable, denied: names.length - readable.length };
}

/** Looks up an id. Even a queue without a history remembers how its latest tasks have ended. */
function idSource(queue, id) {
  async function load() {
    const status = await statusOf({ queue, id });
    return { rows: status.state === "unknown" ? [] : [{ ...status, queue }] };
  }
  return { queue, what: "ids", load };
}

const fromStored = (queue, message) =>
  (message.source ? fromDeadLetter : fromMessage)(queue, message);

/** The nodes decide what matches. */
function sourcesOf(names, { search, substring, state }, bodyBytesMax) {
  const hasUnfinished = !state || isUnfinished({ state });
  const hasEnded = !state || !hasUnfinished;
  const stage = state === "running" ? "leased" : null;
  const query = { search, substring, state: stage, body_bytes_max: bodyBytesMax };
  const ofQueue = (name) => [
    hasUnfinished && messageSource(name, query, fromStored),
    hasEnded && historySource(name, { search, substring, state }), // It includes the dead letters.
    ID_FORM.test(search) && idSource(name, search),
  ];
  return names.flatMap(ofQueue).filter(Boolean);
}

/** Runs a search, and repeats it after each action. `extend` continues it, and `stop` pauses it. */
function useSearch({ prefix, ...query }) {
  const { state } = query;
  const allows = useScope();
  const [view, setView] = useState({});
  const controller = useRef();
  const stop = () => controller.current?.abort();
  const matches = (row) => !state || row.state === state;
  async function run(earlier, keepsRows) {
    stop();
    const own = new AbortController();
    controller.current = own;
    const show = (changes) =>
      controller.current === own && setView((shown) => ({ ...shown, ...changes }));
    show({ isRunning: true, error: null });
    try {
      const { names, denied } = earlier ?? (await queueNames(prefix, allows));
      const scan = earlier?.scan ?? new Scan(sourcesOf(names, query, BODY_BYTES_MAX), matches);
      const onProgress = () =>
        show({ names, denied, scan, ...(!keepsRows && { rows: scan.rows }) });
      onProgress();
      await scan.run({ ...ROUND, signal: own.signal, onProgress });
      show({ isRunning: false, rows: scan.rows, endedAt: Date.now() });
    } catch (error) {
      show({ isRunning: false, error });
    }
  }
  useEffect(() => {
    const repeat = () => run(null, true);
    run();
    events.addEventListener("refresh", repeat);
    return () => {
      stop();
      events.removeEventListener("refresh", repeat);
    };
  }, []);
  const sourcesFor = (name) => ({
    sources: sourcesOf(view.names, { ...searchFor(name, query), state }, 0),
    matches,
  });
  return { ...view, stop, sourcesFor, extend: () => run(view), repeat: () => run(null, true) };
}

function some(texts) {
  const more = texts.length - NAMED_MAX;
  const named = texts.slice(0, NAMED_MAX).map((text) => shorten(text, 60));
  return list(more > 0 ? [...named, `${number(more)} more`] : named);
}

/** Says how far the search is, and what it has not covered. */
function Coverage({ isRunning, error, scan, names, denied, rows = [], endedAt, ...controls }) {
  const { stop, extend, repeat } = controls;
  const button = (label, onClick) =>
    html`<button type="button" onClick=${onClick}>${label}</button>`;
  const line = (tone, text, action) =>
    html`<div class="notice coverage ${tone}"><span role="status">${text}</span>${action}</div>`;
  if (error) return line("bad", sentence(error.message), button("Search again", repeat));
  if (!scan) return line("", "Listing the queues…");
  const queuesOf = (sources) => [...new Set(sources.flatMap(({ queue }) => queue ?? []))];
  const left = queuesOf(scan.unfinished);
  const all = plural(names.length, "queue");
  if (isRunning) {
    const text = `Searching… ${number(names.length - left.length)} of ${all} done, ${number(scan.rows.length)} found.`;
    return line("", text, button("Stop", stop));
  }
  const found = `${number(rows.length)} found`;
  const others = denied ? ` This token may not read ${plural(denied, "other queue")}.` : "";
  if (scan.isComplete)
    return line(
      "",
      `${found} in ${all}.${others} Searched at ${clock(endedAt)}.`,
      button("Search again", repeat),
    );
  const failed = scan.failed.map(({ source }) =>
    [source.what, source.queue].filter(Boolean).join(" of "),
  );
  const isFull = rows.length >= ROWS_MAX;
  const text = [
    `The search is incomplete: ${found} so far.`,
    left.length > 0 && `It has not reached the end of ${some(left)}.`,
    failed.length > 0 &&
      `It could not read the ${some(failed)}: ${sentence(scan.failed[0].problem)}`,
    isFull && "Narrow it to see others.",
  ];
  return line(
    "warn",
    text.filter(Boolean).join(" ") + others,
    !isFull && button("Continue", extend),
  );
}

/**
 * Returns the rows of a search with their current states. A search is not polled, so its unfinished
 * tasks are. After an action, a row that the search no longer finds stays, and shows how it ends.
 */
function useCurrentRows(found, isSearching) {
  const shown = useRef({ found, departed: [], generation: 0 });
  if (found !== shown.current.found) {
    const { found: earlier = [], departed, generation } = shown.current;
    const keys = new Set(found?.map(messageKey));
    const live = earlier.filter((row) => isUnfinished(row) || isDeadLetter(row));
    const left = [...live, ...departed].filter((row) => !keys.has(messageKey(row)));
    shown.current = { found, departed: left.slice(0, DEPARTED_MAX), generation: generation + 1 };
  }
  const { departed, generation } = shown.current;
  const followed = [...departed, ...(found ?? []).filter(isUnfinished)];
  const statusFor = useStatuses(followed, { generation, isPaused: isSearching });
  function current(row, fallback) {
    const { queue, id, task, key, message } = row;
    const status = statusFor(row) ?? fallback;
    return status ? { queue, id, task, key, message, ...status } : row;
  }
  return [
    ...departed.map((row) => current(row, { state: "unknown" })),
    ...(found ?? []).map((row) => current(row)),
  ];
}

function Results({ openId, ...parameters }) {
  const search = useSearch(parameters);
  const { isRunning, scan, sourcesFor } = search;
  const rows = useCurrentRows(search.rows, isRunning);
  const empty =
    !isRunning &&
    !search.error &&
    scan?.isComplete &&
    html`<${Empty} title="No task matches">
      A task that has ended is found only by its id, unless it is a dead letter or its queue keeps a
      history. ${parameters.search && NOT_SEARCHED}
    <//>`;
  return html`<${Coverage} ...${search} />
    <${TaskTable} rows=${rows} columns=${COLUMNS} empty=${empty} sourcesFor=${sourcesFor}
      openId=${openId} isFiltered />`;
}

export function Tasks({ parameters }) {
  const { search, substring, state, prefix, open } = parameters;
  const query = { ...searchQuery({ search: search?.trim(), substring }), state, prefix };
  const start = html`<${Empty} title="Find a task in any queue">
    Enter its id, or words from its name, arguments, key or error. The search covers waiting and
    running tasks, dead letters and histories.
  <//>`;
  return html`
    <${Header} title="Tasks" />
    <${Card} title="Search in all queues">
      <div class="search-fields">
        ${searchField(parameters, "Id, name, argument or error")}
        <${Search} label="Queue prefix" parameter="prefix" value=${prefix} />
        <${Select} label="State" parameter="state" value=${state} options=${STATE_OPTIONS} />
      </div>
      ${query.search || state ? html`<${Results} key=${JSON.stringify(query)} ...${query} openId=${open} />` : start}
    <//>`;
}
