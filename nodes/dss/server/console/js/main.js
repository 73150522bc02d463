// The console's frame: navigation, theme, sign-in, and the choice of page.

import { ActionFeedback } from "./actions.js";
import { events, POLL_MS, token, usePoll } from "./api.js";
import { ClusterContext, loadCluster } from "./cluster.js";
import { badge, code, Empty, Loaded } from "./components.js";
import { list, plural } from "./format.js";
import { CacheKey, CachePage } from "./pages/cache.js";
import { Lock } from "./pages/lock.js";
import { Locks } from "./pages/locks.js";
import { Overview } from "./pages/overview.js";
import { Queue } from "./pages/queue.js";
import { Queues } from "./pages/queues.js";
import { Raft } from "./pages/raft.js";
import { Schedules } from "./pages/schedules.js";
import { Tasks } from "./pages/tasks.js";
import { Workers } from "./pages/workers.js";
import { html, render, useEffect, useRef, useState } from "./preact.js";
import { nodeProblems } from "./problems.js";
import { link, useRoute } from "./router.js";

/** Each section's label, page, page for one named item, and icon. */
const SECTIONS = new Map([
  ["overview", ["Overview", Overview, null, "M3 12h4l3-8 4 16 3-8h4"]],
  ["locks", ["Locks", Locks, Lock, "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3"]],
  ["queues", ["Queues", Queues, Queue, "M4 6h16M4 12h16M4 18h10"]],
  ["tasks", ["Tasks", Tasks, null, "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14M16 16l4 4"]],
  ["workers", ["Workers", Workers, null, "M4 5h16v6H4zM4 13h16v6H4zM8 8h.01M8 16h.01"]],
  ["schedules", ["Schedules", Schedules, null, "M12 4a8 8 0 1 0 0 16 8 8 0 0 0 0-16M12 8v4l3 2"]],
  ["cache", ["Cache", CachePage, CacheKey, "M13 3 5 13h6l-1 8 8-10h-6z"]],
  ["raft", ["Raft", Raft, null, "M12 5 5 18h14zM12 3v4M3 19l4-2M21 19l-4-2"]],
]);
const THEMES = ["system", "light", "dark"];
const THEME_KEY = "dss-theme";

function ThemeButton() {
  const [theme, setTheme] = useState(localStorage.getItem(THEME_KEY) ?? THEMES[0]);
  document.documentElement.dataset.theme = theme;
  function change() {
    const next = THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length];
    localStorage.setItem(THEME_KEY, next);
    setTheme(next);
    events.dispatchEvent(new Event("refresh")); // Charts take the new colours when they redraw.
  }
  return html`<button type="button" onClick=${change}>Theme: ${theme}</button>`;
}

function Sidebar({ section, poll, onSignOut }) {
  const cluster = poll.data ?? poll.outdated?.data;
  const item = ([id, [label, , , icon]]) =>
    html`<a href=${link(id)} aria-current=${id === section && "page"}>
      <svg viewBox="0 0 24 24" aria-hidden="true"><path d=${icon} /></svg>${label}
    </a>`;
  const caller = cluster?.caller;
  return html`<aside class="sidebar">
    <a class="brand" href=${link("overview")}><img src="icon.svg" alt="" />DSS</a>
    <nav aria-label="Sections">${[...SECTIONS].map(item)}</nav>
    <footer>
      ${(cluster || poll.error) && html`<a href=${link("overview")}>${health(poll)}</a>`}
      ${cluster && html`<p>Cluster <b>${cluster.id}</b>, through ${cluster.servedBy}</p>`}
      ${caller && html`<p>Token <b>${caller.name}</b> (${caller.role})</p>`}
      ${caller?.allow && html`<p>Limited to ${scopeOf(caller)}</p>`}
      ${caller?.until && html`<p>Expires ${new Date(caller.until).toLocaleString()}</p>`}
      ${token.get() && html`<button type="button" onClick=${onSignOut}>Sign out</button>`}
      <${ThemeButton} />
    </footer>
  </aside>`;
}

function scopeOf({ allow }) {
  const prefixes = [...new Set(Object.values(allow).flat())].sort();
  return list(prefixes.map((prefix) => (prefix ? `${prefix}…` : "some actions on all names")));
}

function health({ data: cluster, error }) {
  if (error?.status === 0) return badge("Disconnected", "bad");
  if (!cluster) return badge("State unknown", "unknown");
  const problems = nodeProblems(cluster.nodes).filter(({ tone }) => tone !== "info");
  if (!problems.length) return badge("All nodes healthy", "good");
  return badge(plural(problems.length, "node problem"), problems[0].tone);
}

/**
 * True if the browser uses the address that the serving node advertises. Behind a port-forward, a
 * proxy or the shared port of `dss serve`, the nodes' addresses are internal.
 */
function isDirect({ nodes, servedBy }) {
  const origin = (url) => new URL(url).origin.replace("//localhost:", "//127.0.0.1:");
  return nodes.some(({ id, url }) => id === servedBy && origin(url) === origin(window.location));
}

/** Returns the `title` and `advice` for a failed read of the cluster's state. */
function outage({ error, outdated }) {
  const cluster = outdated?.data;
  const direct = cluster && isDirect(cluster);
  const title =
    error?.status === 0
      ? `The connection to ${direct ? cluster.servedBy : window.location.host} is lost`
      : "The cluster's state could not be read";
  const others = direct
    ? cluster.nodes.filter(({ id, data }) => data && id !== cluster.servedBy)
    : [];
  const other = ({ id, url }) => html` <a href="${url}/ui/${window.location.hash}">${id}</a>`;
  const advice = others.length > 0 && html`Other nodes serve the console too:${others.map(other)}`;
  return { title, advice };
}

function Console({ onSignOut }) {
  const { section, name, parameters } = useRoute();
  const poll = usePoll(loadCluster, [], section === "overview" ? POLL_MS : 2 * POLL_MS);
  const main = useRef();
  useEffect(() => window.scrollTo(0, 0), [section, name]);
  // After an outage, the page's slower polls must not wait for their next turn.
  const hadFailed = useRef(false);
  useEffect(() => {
    if (hadFailed.current && !poll.error) events.dispatchEvent(new Event("refresh"));
    hadFailed.current = !!poll.error;
  }, [!poll.error]);
  const Page = SECTIONS.get(section)?.[name ? 2 : 1] ?? UnknownPage;
  const page = (cluster) =>
    html`<${ClusterContext.Provider} value=${cluster}>
      <${Page} key="${section}/${name}" name=${name} parameters=${parameters} />
    <//>`;
  return html`
    <button type="button" class="skip" onClick=${() => main.current.focus()}>Skip to content</button>
    <${Sidebar} section=${section} poll=${poll} onSignOut=${onSignOut} />
    <main ref=${main} tabindex="-1"><${Loaded} poll=${poll} ...${outage(poll)}>${page}<//></main>
    <${ActionFeedback} />`;
}

function UnknownPage() {
  return html`<${Empty} title="There is no such page">
    <a href=${link("overview")}>Go to the overview</a>
  <//>`;
}

function SignIn({ wasRejected, onSignIn }) {
  useEffect(() => {
    document.title = "Sign in · DSS"; // The previous title may name a queue, lock or key.
  }, []);
  function submit(event) {
    event.preventDefault();
    onSignIn(event.target.querySelector("input").value.trim());
  }
  // The field has no name, so that no form submission can put the token into a URL.
  return html`<main class="sign-in"><form class="card" onSubmit=${submit}>
    <h1 class="brand"><img src="icon.svg" alt="" />Sign in to DSS</h1>
    <label>Token<input type="password" required autofocus pattern=" *[!-~]+ *" /></label>
    ${wasRejected && html`<p class="notice bad" role="alert">The cluster rejected the token.</p>`}
    <button type="submit" class="primary">Sign in</button>
    <p class="muted">
      Use the same token as in ${code("DSS_TOKEN")}, or a read-only ${code("viewer")} token. It is
      kept until you close this tab.
    </p>
  </form></main>`;
}

function App() {
  const [signIn, setSignIn] = useState(null);
  function signOut(wasRejected) {
    token.clear();
    setSignIn((shown) => shown ?? { wasRejected });
  }
  useEffect(() => events.addEventListener("unauthenticated", () => signOut(!!token.get())), []);
  function onSignIn(value) {
    token.set(value);
    setSignIn(null);
  }
  // All data, dialogs and messages belong to `Console`, so none outlasts the token.
  return signIn
    ? html`<${SignIn} ...${signIn} onSignIn=${onSignIn} />`
    : html`<${Console} onSignOut=${() => signOut(false)} />`;
}

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (
    event.key === "/" &&
    search &&
    !event.target.matches("input:not([type=checkbox]), textarea")
  ) {
    event.preventDefault();
    search.focus();
  }
});
render(html`<${App} />`, document.getElementById("app"));
