// Buttons that change the cluster: their permission check, confirmation dialog and result message.

import { events } from "./api.js";
import { ClusterContext, useScope } from "./cluster.js";
import { sentence } from "./format.js";
import { html, useContext, useEffect, useRef, useState } from "./preact.js";

const TOAST_MS = 6000;
const ROLES = ["viewer", "client", "admin"];
const requests = new EventTarget();
const emit = (type, detail) => requests.dispatchEvent(new CustomEvent(type, { detail }));

/**
 * A button that calls `run(formValues, showProgress)`, which returns a message about its result.
 *
 * With `confirm: {title, text, fields, dismiss}`, a dialog asks first. The dialog keeps the `run`
 * from the moment of the click, so live updates cannot change what the user confirms. `needs` is
 * the lowest token role that may use the action. `scope` is the `[action, name]` that a scoped
 * token needs.
 */
export function Action({ label, run, confirm, scope, needs = "client", tone = "", disabled }) {
  const role = useContext(ClusterContext).caller?.role ?? "admin";
  const inScope = useScope()(...scope);
  const allowed = inScope && ROLES.indexOf(role) >= ROLES.indexOf(needs);
  const lacking = inScope ? `the role ${needs}` : `the action ${scope[0]} on this name`;
  const [busy, setBusy] = useState(false);
  async function start() {
    if (confirm) return emit("dialog", { ...confirm, label, tone, run });
    if (busy) return;
    setBusy(true);
    await execute(run).catch((error) => emit("toast", { text: error.message, tone: "bad" }));
    setBusy(false);
  }
  return html`<button type="button" class=${tone} disabled=${disabled || !allowed} aria-busy=${busy}
    title=${allowed ? null : `Needs a token with ${lacking}`} onClick=${start}>
    ${label}
  </button>`;
}

async function execute(run, values, showProgress) {
  try {
    emit("toast", { text: await run(values, showProgress), tone: "good" });
  } finally {
    events.dispatchEvent(new Event("refresh"));
  }
}

/** A form field for `confirm.fields`. */
export function field(label, name, attributes = {}) {
  const tag = attributes.rows ? "textarea" : "input";
  return html`<label>${label}<${tag} name=${name} spellcheck=${false} ...${attributes} /></label>`;
}

function Dialog({ title, text, fields, dismiss = "Cancel", label, tone, run, onClose }) {
  const dialog = useRef();
  const [{ progress, error }, setState] = useState({});
  useEffect(() => dialog.current.showModal(), []);
  async function submit(event) {
    event.preventDefault();
    if (progress) return;
    const values = Object.fromEntries(new FormData(event.target));
    setState({ progress: "Working…" });
    await execute(run, values, (text) => setState({ progress: text })).then(
      () => dialog.current?.close(),
      (failure) =>
        dialog.current?.open
          ? setState({ error: failure.message })
          : emit("toast", { text: failure.message, tone: "bad" }),
    );
  }
  return html`<dialog ref=${dialog} aria-labelledby="dialog-title" onClose=${onClose}>
    <form onSubmit=${submit}>
      <h2 id="dialog-title">${title}</h2>
      ${text && html`<p>${text}</p>`}
      ${fields}
      ${error && html`<p class="notice bad" role="alert">${sentence(error)}</p>`}
      <footer>
        <span class="muted" role="status">${progress}</span>
        <button type="button" onClick=${() => dialog.current.close()}>
          ${progress ? "Continue in the background" : dismiss}
        </button>
        <button type="submit" class="primary ${tone}" disabled=${!!progress}>${label}</button>
      </footer>
    </form>
  </dialog>`;
}

/** Shows the dialog and the result message of the latest action. The page has one of these. */
export function ActionFeedback() {
  const [dialog, setDialog] = useState(null);
  const [toast, setToast] = useState(null);
  useEffect(() => {
    requests.addEventListener("dialog", (event) => setDialog(event.detail));
    requests.addEventListener("toast", (event) => setToast(event.detail));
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
