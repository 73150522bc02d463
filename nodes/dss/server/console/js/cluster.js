// The state of all nodes, which every page can read from `ClusterContext`.

import { anyNode, fromEach, isUnreachable } from "./api.js";
import { createContext, useContext } from "./preact.js";

export const HISTORY_MS = 15 * 60 * 1000;
export const ROLES = ["lock", "queue", "cache"];

/** Holds the result of `loadCluster`. */
export const ClusterContext = createContext({ nodes: [] });

/**
 * Returns `{id, servedBy, caller, nodes}`. Each node has `data` (`GET /v1/node`) or `error`, and
 * its traffic `samples`. `isDown` is false if the read has failed for another reason than the node's
 * absence. Only the samples that `previous` lacks are requested.
 */
export async function loadCluster(previous) {
  const view = await anyNode.get("cluster");
  const known = (id) => previous?.nodes.find((node) => node.id === id)?.samples ?? [];
  const nodes = await fromEach(view.nodes, (api, { id }) =>
    api.get("node", { since_ms: known(id).at(-1)?.at_ms ?? 0 }),
  );
  for (const node of nodes) {
    const samples = [...known(node.id), ...(node.data?.traffic.samples ?? [])];
    node.samples = samples.filter(({ at_ms }) => at_ms > samples.at(-1).at_ms - HISTORY_MS);
    node.isDown = isUnreachable(node.error);
  }
  const caller = nodes.find((node) => node.data?.caller)?.data.caller;
  return { id: view.cluster_id, servedBy: view.node_id, caller, nodes };
}

/**
 * Returns `allows(action, name)` for the signed-in token's scope. Without a name, any one name is
 * enough. The nodes decide; this only avoids requests that they would deny and log.
 */
export function useScope() {
  const allow = useContext(ClusterContext).caller?.allow;
  return (action, name) =>
    !allow || (allow[action] ?? []).some((prefix) => name?.startsWith(prefix) ?? true);
}

/** Returns `allows(action, prefix)`, which is true if the token may list some names with `prefix`. */
export function useListingScope() {
  const allow = useContext(ClusterContext).caller?.allow;
  const overlap = (a, b) => a.startsWith(b) || b.startsWith(a);
  return (action, prefix = "") =>
    !allow || (allow[action] ?? []).some((allowed) => overlap(allowed, prefix));
}

export const unreadIds = (nodes) => nodes.filter(({ error }) => error).map(({ id }) => id);
export const withRole = (nodes, role) => nodes.filter((node) => node.role === role);
