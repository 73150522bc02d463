// Loads the nodes' account of a bulk operation (api/queues/previews.py) into its confirmation.

import { path, queues } from "./api.js";
import { sentence } from "./format.js";
import { html } from "./preact.js";

/**
 * Returns the part of a dialog that `confirm.load` adds. Its `data` is the preview, or `{}` if the
 * nodes cannot count. The action is still offered then, because it may be what repairs the queue.
 */
export async function loadPreview(queue, operation, conditions) {
  const read = () => queues.get(path`queues/${queue}/preview`, { operation, ...conditions });
  let preview;
  try {
    preview = await read().catch(read); // A second attempt outlasts an election.
  } catch (error) {
    const text = `This affects an unknown number of messages: ${sentence(error.message)}`;
    return { data: {}, summary: html`<p class="notice warn" role="alert">${text}</p>` };
  }
  const { effect, exceptions, notes } = preview;
  const summary = html`<p><strong>${effect}</strong> ${notes.join(" ")}</p>
    ${exceptions.map((text) => html`<p class="notice info">${text}</p>`)}`;
  return { data: preview, summary };
}
