// Keeps the services, nodes and problems of the cluster up to date, for the whole page.

import { useLayoutEffect, useState } from "preact/hooks";
import { ApiError, get } from "./daemon/api";
import { followObjects, RETRY_MS } from "./daemon/streams";
import type { Caller, Changes, NodeRow, Problem, ServiceRow } from "./daemon/types";
import { compare } from "./parts/format";

export interface Cluster {
  isLoaded: boolean;
  /** Why the data may be outdated, such as a lost connection; "": it is up to date. */
  lost: string;
  /** Why the daemon refuses all requests, such as a revoked certificate; "": it does not. */
  refused: string;
  /** What the daemon has said about a change, until the user has read it. */
  warnings: readonly string[];
  caller?: Caller;
  services: ReadonlyMap<string, ServiceRow>;
  nodes: ReadonlyMap<string, NodeRow>;
  problems: readonly Problem[];
  /** Whether some routes have not been tried yet, so that there may be more problems. */
  isTryingRoutes: boolean;
  /** The name of the cluster, and the node whose daemon the console uses. */
  connection?: { cluster: string; node: string; nodeId: string };
}

let cluster: Cluster = {
  isLoaded: false,
  lost: "",
  refused: "",
  warnings: [],
  services: new Map(),
  nodes: new Map(),
  problems: [],
  isTryingRoutes: false,
};
const listeners = new Set<() => void>();

function set(change: Partial<Cluster>): void {
  cluster = { ...cluster, ...change };
  for (const listener of listeners) listener();
}

/** Show `warnings` above any view. The dialog that removes an object disappears with it. */
export const showWarnings = (warnings: readonly string[]): void => set({ warnings });

/** Return the problems with the leader's summary in place of those that have one cause. */
export function summarized(problems: readonly Problem[]): Problem[] {
  const causes = new Set(problems.filter((problem) => problem.Summary).map((problem) => problem.CausedBy));
  return problems.flatMap((problem) => problem.Summary ?? (causes.has(problem.CausedBy) ? [] : problem));
}

/** Return the state of the cluster after `changes`. */
export function applyChanges(before: Cluster, changes: Changes): Cluster {
  const services = new Map(changes.Complete ? [] : before.services);
  const nodes = new Map(changes.Complete ? [] : before.nodes);
  for (const row of changes.Services) services.set(row.ID, row);
  for (const row of changes.Nodes) nodes.set(row.ID, row);
  for (const id of changes.Removed) {
    services.delete(id);
    nodes.delete(id);
  }
  return {
    ...before,
    isLoaded: true,
    lost: "",
    services,
    nodes,
    problems: changes.Problems ?? before.problems,
    isTryingRoutes: changes.TryingRoutes ?? (!changes.Complete && before.isTryingRoutes),
  };
}

interface Info {
  Name: string;
  Swarm: { NodeID: string; Cluster?: { Spec: { Name: string } } };
}

async function loadConnection(): Promise<void> {
  const { Name: node, Swarm: swarm } = await get<Info>("/info");
  set({ connection: { cluster: swarm.Cluster?.Spec.Name ?? "", node, nodeId: swarm.NodeID } });
}

export function followCluster(): void {
  async function loadCaller(): Promise<void> {
    try {
      set({ caller: await get<Caller>("/shoal/whoami") });
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (error.status === 403) {
        stop(); // a certificate never counts again, and each try would be a refusal in the audit log
        set({ refused: error.message });
      } else if (cluster.caller === undefined) setTimeout(() => void loadCaller(), RETRY_MS);
    }
  }

  const stop = followObjects<Changes>(
    "/shoal/watch",
    (changes) => {
      set(applyChanges(cluster, changes));
      // If this fails, so does the stream, which reports it and begins again.
      if (changes.Complete) loadConnection().catch(() => {});
    },
    (lost) => {
      set({ lost });
      // Revoking a certificate breaks its streams, without a reason.
      if (lost !== "" && cluster.caller !== undefined) void loadCaller();
    },
  );
  void loadCaller();
}

/** Return the cluster, and draw the calling component again whenever it changes. */
export function useCluster(): Cluster {
  const [, redraw] = useState(0);
  // useEffect runs after the next frame, and would miss the changes until then.
  useLayoutEffect(() => {
    const listener = (): void => redraw((count) => count + 1);
    listeners.add(listener);
    return () => void listeners.delete(listener);
  }, []);
  return cluster;
}

export const byName = <T extends { Name: string }>(rows: Iterable<T>): T[] =>
  [...rows].sort((a, b) => compare(a.Name, b.Name));

/** Return the services of each stack. */
export function stacksOf({ services }: Cluster): Map<string, ServiceRow[]> {
  const stacks = new Map<string, ServiceRow[]>();
  for (const row of services.values()) {
    if (row.Stack === "") continue;
    if (!stacks.has(row.Stack)) stacks.set(row.Stack, []);
    stacks.get(row.Stack)!.push(row);
  }
  return stacks;
}
