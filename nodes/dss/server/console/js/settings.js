// The actions that change a queue's settings, and that say so if a controller owns the settings.

import { Action } from "./actions.js";
import { path, queues } from "./api.js";
import { code } from "./components.js";
import { list } from "./format.js";
import { html } from "./preact.js";

const canonical = (value) =>
  JSON.stringify(value ?? null, (_, part) =>
    part?.constructor === Object
      ? Object.entries(part)
          .filter(([, field]) => field != null)
          .sort()
      : part,
  );
const isSame = (a, b) => canonical(a) === canonical(b);

/** Returns the settings that differ from those shown, so that a save reverts nobody's change. */
export const edited = (wanted, shown) =>
  Object.fromEntries(Object.entries(wanted).filter(([name, value]) => !isSame(value, shown[name])));
const specField = (setting) => setting.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

/** Says who owns some settings, and where to change them. `format` renders a field or a command. */
function ownership(by, owned, format = String) {
  const [, namespace, name] = by.match(/^DSSQueue ([a-z0-9-]+)\/([a-z0-9][a-z0-9.-]*)$/) ?? [];
  if (!name) return [`${by} owns ${list(owned)}. Make the change there.`];
  const command = format(`kubectl edit dssqueue ${name} -n ${namespace}`);
  return [
    `${by} owns ${list(owned.map(specField))}. Change `,
    format("spec.settings"),
    " with ",
    command,
  ];
}

const ownedError = (by, owned) => new Error(ownership(by, owned).join(""));

/**
 * A button that changes the settings `names` of a queue. Its dialog reads their current values.
 * `dialog(settings, isOwned)` returns its `text` and `fields`, `changes(formValues, settings)` the
 * wanted settings, and `done(settings)` the message about its success.
 */
export function ChangeSettings({ queue, label, title, names, dialog, changes, done }) {
  const route = path`queues/${queue}`;
  async function load() {
    const settings = await queues.get(route);
    const isOwned = (name) => !!settings.managed?.settings.includes(name);
    const own = names(settings);
    const owned = own.filter(isOwned);
    const summary =
      owned.length > 0 &&
      html`<p class="notice warn">${ownership(settings.managed.by, owned, code)}</p>`;
    if (owned.length === own.length) return { summary, isRefused: true };
    return { ...dialog(settings, isOwned), summary, data: { settings, isOwned } };
  }
  // A dialog without fields shows no values, so it always sends its change.
  const shownOf = (settings) => (dialog(settings, () => false).fields ? settings : {});
  async function run(values, { queues, data: { settings, isOwned } }) {
    const edits = edited(changes(values, settings), shownOf(settings));
    const wanted = Object.entries(edits).filter(([name]) => !isOwned(name));
    const changed = await queues.patch(route, Object.fromEntries(wanted));
    // A controller may have taken over a setting since the dialog was opened.
    const kept = wanted.filter(([name]) => changed.managed?.settings.includes(name));
    const refused = kept
      .filter(([name, value]) => !isSame(changed[name], value))
      .map(([name]) => name);
    if (refused.length) throw ownedError(changed.managed.by, refused);
    return done(changed);
  }
  return html`<${Action} label=${label} scope=${["queue.manage", queue]} confirm=${{ title, load }} run=${run} />`;
}

export function PauseQueue({ queue }) {
  const text = "Consumers get no messages until you resume the queue. Producers can still send.";
  return html`<${ChangeSettings} queue=${queue} label="Pause" title="Pause ${queue}?"
    names=${() => ["paused"]} dialog=${() => ({ text })} changes=${() => ({ paused: true })}
    done=${() => `Paused ${queue}`} />`;
}

/** Ends both kinds of pause. */
export function ResumeQueue({ queue, label = "Resume" }) {
  const route = path`queues/${queue}`;
  async function run(_, { queues: writes }) {
    const [settings, stats] = await Promise.all([queues.get(route), queues.get(`${route}/stats`)]);
    if (stats.pause_left_ms > 0) await writes.post(`${route}/resume`);
    if (settings.paused && settings.managed?.settings.includes("paused")) {
      throw ownedError(settings.managed.by, ["paused"]);
    }
    if (settings.paused) await writes.patch(route, { paused: false });
    return `Resumed ${queue}`;
  }
  return html`<${Action} label=${label} scope=${["queue.manage", queue]} run=${run} />`;
}
