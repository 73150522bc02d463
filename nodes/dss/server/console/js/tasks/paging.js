// Pages through one listing of a queue.

import { firstFilledPage, POLL_MS, usePoll } from "../api.js";
import { Pager, Search, Select } from "../components.js";
import { html } from "../preact.js";

const PAGE_SIZE = 25;
export const BODY_BYTES_MAX = 16384;
/** Each request of a search reads thousands of messages, so a search is repeated less often. */
const SEARCH_POLL_MS = 30000;
const SEARCH_REQUESTS_MAX = 5;

async function searchPage(source, cursor) {
  const page = { rows: [], next: cursor };
  for (let requests = SEARCH_REQUESTS_MAX; requests; requests--) {
    const limit = PAGE_SIZE - page.rows.length;
    const { rows, next } = await source.load(page.next, limit);
    Object.assign(page, { rows: [...page.rows, ...rows], next });
    if (!next || rows.length === limit) return page;
  }
  return { ...page, isStopped: true };
}

/** Polls the page of a source of scan.js at `cursor`. A search may stop before the end. */
export function usePage(source, filters, cursor, isSearch) {
  const get = (from) => source.load(from, PAGE_SIZE);
  const load = () => (isSearch ? searchPage(source, cursor) : firstFilledPage(get, cursor, "rows"));
  return usePoll(load, [source.queue, filters, cursor], isSearch ? SEARCH_POLL_MS : POLL_MS);
}

const MATCHES = [
  ["", "Whole words"],
  ["true", "Parts of words"],
];

/** The field for a search, and its kind of match. It takes the route's parameters. */
export const searchField = ({ search, substring }, label = "Search tasks") => html`
  <${Search} label=${label} parameter="search" value=${search} />
  ${search && html`<${Select} label="Match" parameter="substring" value=${substring} options=${MATCHES} />`}`;

/** The end of a page from `usePage`. */
export function pageFooter({ next, isStopped }, cursor) {
  const stopped = html`<p class="notice warn search-stopped" role="status">
    The search stopped before the end of the queue. Choose Next to continue it.
  </p>`;
  return html`${isStopped && stopped}<${Pager} cursor=${cursor} next=${next} />`;
}
