// Buttons that change the cluster: their permission check, confirmation dialog and result message.

import { cache, events, locks, queues } from "./api.js";
import { ClusterContext, useScope } from "./cluster.js";
import { sentence } from "./format.js";
import { html, useContext, useEffect, useRef, useState } from "./preact.js";

const TOAST_MS = 6000;
const RELOAD_DELAY_MS = 300;
const ROLES = ["viewer", "client", "admin"];
const requests = new EventTarget();
let dialogCount = 0;
const emit = (type, detail) => requests.dispatchEvent(new CustomEvent(type, { detail }));

/** Returns an id like `new_task_id` of base/task_ids.py. */
function newId() {
  const random = [...crypto.getRandomValues(new Uint8Array(19))].map((n) => (n % 16).toString(16));
  return `${Date.now().toString(16).padStart(12, "0")}0${random.join("")}`;
}

/**
 * Returns the `id` of one decision of the user, and the clients for its writes. The serving node
 * executes each of their requests once, however often it is sent (console_replays.py).
 */
function newDecision() {
  const id = newId();
  const headers = { "Idempotency-Key": id };
  const once = (api) => ({
    post: (route, body) => api.post(route, body, undefined, headers),
    patch: (route, body) => api.patch(route, body, undefined, headers),
    delete: (route, query) => api.delete(route, query, headers),
  });
  return { id, queues: once(queues), locks: once(locks), cache: once(cache) };
}

/**
 * A button that calls `run(formValues, context)`, which returns a message about its success, or a
 * report `{title, details, text}` if it has done less than was asked. A dialog shows the report's
 * title and details. Without one, a message shows its text. `context` has the fields of
 * `newDecision`, through whose clients `run` must write, and in a dialog `showProgress`, `signal`
 * and `data`.
 *
 * With `confirm: {title, text, fields, dismiss, canStop, load, loadsOnInput}`, a dialog asks first.
 * The dialog keeps the `run` from the moment of the click, so live updates cannot change what the
 * user confirms. With `canStop`, the user can abort `signal`. The user cannot confirm before
 * `load(formValues)` has returned `{text, fields, summary, data, isRefused}`, all optional.
 *
 * `needs` is the lowest token role that may use the action.
 * `scope` is the `[action, name]` that a scoped token needs.
 */
export function Action({ label, run, confirm, scope, needs = "client", tone = "", disabled }) {
  const role = useContext(ClusterContext).caller?.role ?? "admin";
  const inScope = useScope()(...scope);
  const allowed = inScope && ROLES.indexOf(role) >= ROLES.indexOf(needs);
  const lacking = inScope ? `the role ${needs}` : `the action ${scope[0]} on this name`;
  const [busy, setBusy] = useState(false);
  async function start() {
    if (confirm) return emit("dialog", { ...confirm, label, tone, run, key: ++dialogCount });
    if (busy) return;
    setBusy(true);
    await execute(run, {}, newDecision()).then(showResult, showFailure);
    setBusy(false);
  }
  return html`<button type="button" class=${tone} disabled=${disabled || !allowed} aria-busy=${busy}
    title=${allowed ? null : `Needs a token with ${lacking}`} onClick=${start}>
    ${label}
  </button>`;
}

async function execute(run, ...args) {
  try {
    return await run(...args);
  } finally {
    events.dispatchEvent(new Event("refresh"));
  }
}

const showResult = (result) =>
  emit(
    "toast",
    result.details ? { text: result.text, tone: "warn" } : { text: result, tone: "good" },
  );
const showFailure = (error) => emit("toast", { text: error.message, tone: "bad" });

/** A form field for `confirm.fields`. */
export function field(label, name, attributes = {}) {
  const tag = attributes.rows ? "textarea" : "input";
  return html`<label>${label}<${tag} name=${name} spellcheck=${false} ...${attributes} /></label>`;
}

/** Returns the result of `load`, whether it is outdated, and a function that loads it again. */
function useLoaded(load) {
  const [values, setValues] = useState(null);
  const [result, setResult] = useState(load ? undefined : { values, loaded: {} });
  useEffect(() => {
    if (!load) return;
    let isCurrent = true;
    async function read() {
      const loaded = await load(values ?? {}).catch((error) => ({
        summary: html`<p class="notice bad" role="alert">${sentence(error.message)}</p>`,
        isRefused: true,
      }));
      if (isCurrent) setResult({ values, loaded });
    }
    const timer = setTimeout(read, values ? RELOAD_DELAY_MS : 0);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [values]);
  return [result?.loaded ?? {}, result?.values !== values, setValues];
}

const valuesOf = (form) => Object.fromEntries(new FormData(form));

function Dialog({ title, dismiss = "Cancel", canStop, label, tone, run, onClose, ...confirm }) {
  const [loaded, isLoading, reload] = useLoaded(confirm.load);
  const { text = confirm.text, fields = confirm.fields, summary, data, isRefused } = loaded;
  const [decision] = useState(newDecision);
  const dialog = useRef();
  const closeButton = useRef();
  const [stopper] = useState(() => new AbortController());
  const [{ progress, error, report }, setState] = useState({});
  useEffect(() => dialog.current.showModal(), []);
  useEffect(() => {
    if (report) closeButton.current.focus();
  }, [report]);
  useEffect(() => {
    if (loaded.fields) dialog.current.querySelector("input:enabled")?.focus();
  }, [loaded.fields]);
  async function submit(event) {
    event.preventDefault();
    if (progress || report || isLoading || isRefused) return;
    const values = valuesOf(event.target);
    setState({ progress: "Working…" });
    try {
      const showProgress = (now) => setState({ progress: now });
      const context = { ...decision, data, showProgress, signal: stopper.signal };
      const result = await execute(run, values, context);
      if (result.details && dialog.current?.open) return setState({ report: result });
      showResult(result);
      dialog.current?.close();
    } catch (failure) {
      if (dialog.current?.open) setState({ error: failure.message });
      else showFailure(failure);
    }
  }
  const question = html`${summary}${text && html`<p>${text}</p>`}${fields}`;
  const stop = html`<button type="button" onClick=${() => stopper.abort()}>Stop</button>`;
  const submitButton = html`<button type="submit" class="primary ${tone}" disabled=${!!progress || isLoading}>${label}</button>`;
  return html`<dialog ref=${dialog} aria-labelledby="dialog-title" onClose=${onClose}>
    <form onSubmit=${submit} onInput=${(event) => confirm.loadsOnInput && reload(valuesOf(event.currentTarget))}>
      <h2 id="dialog-title" aria-live="polite">${report?.title ?? title}</h2>
      ${report?.details ?? question}
      ${error && html`<p class="notice bad" role="alert">${sentence(error)}</p>`}
      <footer>
        <span class="muted" role="status">${progress ?? (isLoading && "Loading…")}</span>
        ${progress && canStop && stop}
        <button type="button" ref=${closeButton} onClick=${() => dialog.current.close()}>
          ${report || isRefused ? "Close" : progress ? "Continue in the background" : dismiss}
        </button>
        ${!report && !isRefused && submitButton}
      </footer>
    </form>
  </dialog>`;
}

/** Shows the dialog and the result message of the latest action. The page has one of these. */
export function ActionFeedback() {
  const [dialog, setDialog] = useState(null);
  const [toast, setToast] = useState(null);
  useEffect(() => {
    const unmounted = new AbortController();
    const { signal } = unmounted;
    requests.addEventListener("dialog", (event) => setDialog(event.detail), { signal });
    requests.addEventListener("toast", (event) => setToast(event.detail), { signal });
    return () => unmounted.abort();
  }, []);
  useEffect(() => {
    const timer = toast?.tone === "good" && setTimeout(() => setToast(null), TOAST_MS);
    return () => clearTimeout(timer);
  }, [toast]);
  const message =
    toast &&
    html`<div class="toast ${toast.tone}">
      <span>${sentence(toast.text)}</span>
      <button type="button" aria-label="Dismiss" onClick=${() => setToast(null)}>×</button>
    </div>`;
  return html`
    ${dialog && html`<${Dialog} ...${dialog} onClose=${() => setDialog(null)} />`}
    <div class="toasts" role="status">${message}</div>`;
}
