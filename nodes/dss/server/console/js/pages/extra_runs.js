// Remembers the runs that this tab has sent with "Run now", so that they outlast a reload.

import { useState } from "../preact.js";

const STORAGE_KEY = "dss-extra-runs";
const RUNS_MAX = 200;
/** The default of a queue's deduplication window. */
const PENDING_MS = 300000;

function stored() {
  try {
    return new Map(JSON.parse(sessionStorage.getItem(STORAGE_KEY)));
  } catch {
    return new Map();
  }
}

/**
 * Returns `{get, send}`. `get(key)` returns a schedule's latest extra run, which lacks `id` while
 * its response is missing. `send(key, requestId, request)` awaits `request(requestId)`, whose
 * result has the run's `id`.
 */
export function useExtraRuns() {
  const [runs, setRuns] = useState(stored);
  function store(key, run) {
    const others = [...stored()].filter(([other]) => other !== key).slice(1 - RUNS_MAX);
    const all = run ? [...others, [key, run]] : others;
    sessionStorage.setItem(STORAGE_KEY, JSON.stringify(all));
    setRuns(new Map(all));
  }
  async function send(key, newRequestId, request) {
    const last = stored().get(key);
    // After a lost response, even a new dialog completes that run instead of sending another.
    const isPending = last && !last.id && last.at > Date.now() - PENDING_MS;
    const pending = isPending ? last : { requestId: newRequestId, at: Date.now() };
    store(key, pending);
    try {
      const sent = await request(pending.requestId);
      store(key, { id: sent.id });
      return sent;
    } catch (error) {
      if (error.status >= 400 && error.status < 500) store(key, last); // Nothing was sent.
      throw error;
    }
  }
  return { get: (key) => runs.get(key), send };
}
