// The building blocks that the pages share.

import { events, isUnreachable } from "./api.js";
import { clock, list, number, percent, sentence } from "./format.js";
import { createContext, html, useContext, useEffect, useState } from "./preact.js";
import { link, setParameters } from "./router.js";

const SEARCH_DELAY_MS = 250;

/** A page's heading. `parent` is the section to link back to, as `[section, label]`. */
export function Header({ title, parent, badges, children }) {
  useEffect(() => {
    document.title = `${title} · DSS`;
  }, [title]);
  return html`<header class="page-header">
    <div>
      ${parent && html`<a class="parent" href=${link(parent[0])}>← ${parent[1]}</a>`}
      <div class="title"><h1>${title}</h1>${badges}</div>
    </div>
    <div class="actions">${children}</div>
  </header>`;
}

export function Card({ title, note, actions, children }) {
  const header = html`<header>
    <div><h2>${title}</h2>${note && html`<p class="muted">${note}</p>`}</div>
    <div class="actions">${actions}</div>
  </header>`;
  return html`<section class="card" aria-label=${title}>${header}${children}</section>`;
}

/** A row of figures. Each item is `[label, value, detail, tone]`. */
export function Stats({ items }) {
  const stat = ([label, value, detail, tone = ""]) =>
    html`<div class="stat ${tone}">
      <dt>${label}</dt><dd>${value}</dd><dd class="muted">${detail}</dd>
    </div>`;
  return html`<dl class="stats">${items.map(stat)}</dl>`;
}

/** A list of `[label, value]` pairs. It omits the pairs without a value. */
export function Facts({ items }) {
  const fact = ([label, value]) => value != null && html`<dt>${label}</dt><dd>${value}</dd>`;
  return html`<dl class="facts">${items.map(fact)}</dl>`;
}

export const badge = (text, tone = "") => html`<span class="badge ${tone}">${text}</span>`;
/** The state of a node whose read has failed with `error`. */
export const failureBadge = (error) =>
  isUnreachable(error) ? badge("Unreachable", "bad") : badge("Unknown", "unknown");
export const code = (text) => html`<code>${text}</code>`;
export const muted = (text) => html`<span class="muted">${text}</span>`;
export const nameLink = (section, name, parameters) =>
  html`<a class="name" href=${link(section, name, parameters)}>${name}</a>`;

/** A client's name, above its `host:pid`. */
export const client = (name, process) => [
  name,
  process && process !== name && html`<div class="muted process">${process}</div>`,
];

/** A bar that is filled to `share` (0 to 1). With `warns`, it changes colour when nearly full. */
export function meter(share, text = percent(share), warns = true) {
  const tone = !warns || share < 0.8 ? "" : share < 0.95 ? "warn" : "bad";
  const width = `${Math.min(100, share * 100)}%`;
  return html`<div class="meter ${tone}"><i><i style=${{ width }} /></i><span>${text}</span></div>`;
}

export function Empty({ title, children }) {
  return html`<div class="empty"><strong>${title}</strong><p>${children}</p></div>`;
}

const OutdatedContext = createContext(null);

/** Returns the time of the outdated data within which the component is shown, or else null. */
export const useOutdatedAt = () => useContext(OutdatedContext);

const refresh = () => events.dispatchEvent(new Event("refresh"));

/** Says that a read has failed or is late. `title` names the read, and `children` add advice. */
export function ReadProblem({ poll: { error, outdated }, title, children }) {
  if (!error && !outdated) return null;
  // The nodes' messages begin in lower case.
  const mark = /^[a-z]/.test(error?.message ?? "") ? ":" : ".";
  const heading = (error ? (title ?? "This could not be read") : "The response is late") + mark;
  const text = [
    error && sentence(error.message),
    outdated && `The grey data below is from ${clock(outdated.at)}, and may be out of date.`,
  ];
  return html`<div class="notice read-problem ${error ? "bad" : "warn"}">
    <p role=${error ? "alert" : "status"}>
      <strong>${heading}</strong> ${text.filter(Boolean).join(" ")} ${children}
    </p>
    ${error && html`<button type="button" onClick=${refresh}>Retry</button>`}
  </div>`;
}

/**
 * Renders `children(data)` for a result of `usePoll`. If the read has failed or is late, it says so,
 * and shows the last data in grey. `title` and `advice` go to `ReadProblem`. With `isQuiet`, nothing
 * is shown before the first response.
 */
export function Loaded({ poll, title, advice, isQuiet, children }) {
  const enclosingAt = useOutdatedAt();
  const { error, outdated } = poll;
  const data = poll.data ?? outdated?.data;
  // During an outage, one notice covers all the data on the page.
  const isCovered = enclosingAt && outdated;
  const loading = !error && !isQuiet && html`<p class="loading" role="status">Loading…</p>`;
  return html`
    ${!isCovered && html`<${ReadProblem} poll=${poll} title=${title}>${advice}<//>`}
    <${OutdatedContext.Provider} value=${outdated?.at ?? enclosingAt}>
      <div class="loaded ${outdated ? "outdated" : ""}">${data ? children(data) : loading}</div>
    <//>`;
}

/** Says that a list or total lacks the part of the nodes `ids`, if there are any. */
export function MissingNodes({ ids }) {
  if (!ids.length) return null;
  return html`<p class="notice read-problem warn" role="status">
    <span><strong>The data below is incomplete:</strong> ${list(ids)} could not be read.</span>
  </p>`;
}

/**
 * A table. Each column is `[heading, cell(row), className]`. The class `number` aligns right, and
 * `wide` hides the column on a phone. `detail(row)` may return content for an extra row below.
 */
export function Table({ columns, rows, rowKey, detail, empty }) {
  if (!rows.length) return empty;
  const shown = columns.filter(Boolean);
  const body = (row, at) => {
    const more = detail?.(row);
    return html`<tbody key=${rowKey?.(row) ?? at}>
      <tr>${shown.map(([, cell, kind]) => html`<td class=${kind}>${cell(row)}</td>`)}</tr>
      ${more && html`<tr class="detail"><td colspan=${shown.length}>${more}</td></tr>`}
    </tbody>`;
  };
  const heading = ([text, , kind]) => html`<th scope="col" class=${kind}>${text}</th>`;
  return html`<div class="scroll">
    <table><thead><tr>${shown.map(heading)}</tr></thead>${rows.map(body)}</table>
  </div>`;
}

/** A search field that sets the route parameter `parameter`. The key `/` focuses it. */
export function Search({ label, placeholder = label, parameter, value = "" }) {
  const [draft, setDraft] = useState(null);
  useEffect(() => {
    if (draft === null) return;
    if (draft === value) return setDraft(null);
    const apply = () => setParameters({ [parameter]: draft || null, cursor: null });
    const timer = setTimeout(apply, SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [draft, value]);
  return html`<input type="search" aria-label=${label} placeholder=${placeholder} maxlength="256"
    value=${draft ?? value} onInput=${(event) => setDraft(event.target.value)} />`;
}

/** A group of buttons that set the route parameter `parameter`. Each option is `[value, label]`. */
export function Choice({ label, parameter, value = null, options }) {
  const option = ([own, text]) =>
    html`<button type="button" aria-pressed=${own === value}
      onClick=${() => setParameters({ [parameter]: own, cursor: null })}>${text}</button>`;
  return html`<div class="choice" role="group" aria-label=${label}>${options.map(option)}</div>`;
}

/** A menu that sets the route parameter `parameter`. The option with the value "" removes it. */
export function Select({ label, parameter, value = "", options }) {
  const change = ({ target }) => setParameters({ [parameter]: target.value || null, cursor: null });
  return html`<select aria-label=${label} value=${value} onChange=${change}>
    ${options.map(([own, text]) => html`<option value=${own}>${text}</option>`)}
  </select>`;
}

/** Links to a page's tabs. Each is `[value of the parameter tab, label, count]`. */
export function Tabs({ section, name, value = null, tabs }) {
  const tab = ([own, label, count]) =>
    html`<a href=${link(section, name, { tab: own })} aria-current=${own === value && "page"}>
      ${label}${count > 0 && html`<span class="count">${number(count)}</span>`}
    </a>`;
  return html`<nav class="tabs" aria-label="Tabs">${tabs.map(tab)}</nav>`;
}

/** Pages through a list by the route parameter `cursor`. `next` is the next page's cursor. */
export function Pager({ cursor, next, children }) {
  const [earlier, setEarlier] = useState([]);
  if (!cursor && !next) return null;
  const go = (to, history) => () => {
    setEarlier(history);
    setParameters({ cursor: to });
  };
  return html`<footer class="pager">
    <span class="muted">${children}</span>
    <button type="button" disabled=${!cursor} onClick=${go(earlier.at(-1), earlier.slice(0, -1))}>
      Previous
    </button>
    <button type="button" disabled=${!next} onClick=${go(next, cursor ? [...earlier, cursor] : [])}>
      Next
    </button>
  </footer>`;
}
