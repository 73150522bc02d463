// Reads the listings of many queues page by page, within limits, so that it can be continued.

import { path, queues } from "../api.js";
import { fromDeadLetter, fromHistory, fromMessage, fromRunning, rowKey } from "./rows.js";

const CONCURRENCY = 3;
/** The nodes refuse a longer search text. */
const SEARCH_CHARS_MAX = 256;
/** Shown when a search has found nothing. */
export const NOT_SEARCHED =
  "Arguments that are not JSON, or belong to a large Celery message, are searched only as far as they are listed.";

/** A source is `{queue, what, load}`. `load(cursor, limit)` returns `{rows, next}`. */
function source(queue, what, route, convert, query) {
  async function load(cursor, limit) {
    const page = await queues.get(`${path`queues/${queue}`}/${route}`, { ...query, cursor, limit });
    return { rows: page.items.map((item) => convert(queue, item)), next: page.next };
  }
  return { queue, what, load };
}

export const messageSource = (queue, query, convert = fromMessage) =>
  source(queue, "messages", "messages", convert, query);
export const deadSource = (queue, query) =>
  source(queue, "dead letters", "dead", fromDeadLetter, query);
export const historySource = (queue, query) =>
  source(queue, "history", "tasks/history", fromHistory, query);

/** The running tasks of one queue, or of all. */
export function runningSource(queue) {
  async function load() {
    const { items, total, missing_nodes } = await queues.get("queues:running", { queue });
    const isPartial = total > items.length || missing_nodes.length > 0;
    const gap = isPartial && "some are not listed, because they are too many or a node is missing";
    return { rows: items.map((item) => fromRunning(item)), gap };
  }
  return { queue, what: "running tasks", load };
}

/**
 * Returns the query for the route parameters of a search. A node of 0.4.0 refuses `substring`.
 * Without it, that node would return other matches.
 */
export const searchQuery = ({ search, substring }) =>
  search?.trim() ? { search, substring: substring === "true" } : {};

/** Returns the user's search, or else one that finds all tasks of a name, among others. */
export const searchFor = (name, { search, substring }) =>
  search
    ? { search, substring }
    : { search: [...name].slice(0, SEARCH_CHARS_MAX).join(""), substring: true };

export class Scan {
  #steps;
  #rows = new Map();
  #matches;

  constructor(sources, matches = () => true) {
    this.#steps = sources.map((one) => ({ source: one }));
    this.#matches = matches;
    this.total = sources.length;
    /** The steps that have failed, each with its `problem`. `run` retries them. */
    this.failed = [];
  }

  get rows() {
    return [...this.#rows.values()];
  }

  /** The sources that have not been read to their end. */
  get unfinished() {
    return this.#steps.map((step) => step.source);
  }

  get isComplete() {
    return !this.#steps.length && !this.failed.length;
  }

  /** Reads until it has `rowsMax` more rows, or has sent `requestsMax` requests. */
  async run({ rowsMax, requestsMax, pageSize, signal, onProgress }) {
    this.#steps.push(...this.failed.splice(0));
    const enough = this.#rows.size + rowsMax;
    // A queue's sources are read in order, so that a task which ends meanwhile is in its history.
    const busy = new Set();
    let requests = 0;
    const work = async () => {
      while (!signal?.aborted && this.#rows.size < enough && requests < requestsMax) {
        const step = this.#steps.find(({ source }) => !busy.has(source.queue));
        if (!step) return;
        requests++;
        busy.add(step.source.queue);
        await this.#read(step, pageSize);
        busy.delete(step.source.queue);
        onProgress?.();
      }
    };
    await Promise.all(Array.from({ length: CONCURRENCY }, work));
  }

  async #read(step, pageSize) {
    const {
      rows = [],
      next,
      gap,
    } = await step.source.load(step.cursor, pageSize).catch((error) => ({ gap: error.message }));
    for (const row of rows.filter(this.#matches)) {
      this.#rows.set(rowKey(row), merged(this.#rows.get(rowKey(row)), row));
    }
    // A long source goes to the end of the list, so that it does not hold up the others.
    this.#steps.splice(this.#steps.indexOf(step), 1);
    if (gap) this.failed.push({ ...step, problem: gap });
    else if (next) this.#steps.push({ source: step.source, cursor: next });
  }
}

/** Combines two listings of one message. The later one counts, unless it knows less. */
function merged(earlier, later) {
  if (!earlier) return later;
  const task = earlier.task?.framework ? earlier.task : (later.task ?? earlier.task);
  const message = later.message ?? earlier.message;
  return {
    ...later,
    task,
    message,
    key: later.key ?? earlier.key,
    isStored: later.isStored ?? earlier.isStored,
  };
}
