// Keeps the services, nodes and problems of the cluster up to date, for the whole page.

import { useLayoutEffect, useState } from "preact/hooks";
import { followObjects } from "./daemon/streams";
import type { Changes, NodeRow, Problem, ServiceRow } from "./daemon/types";

export interface Cluster {
  isLoaded: boolean;
  /** Why the data may be outdated, such as a lost connection; "": it is up to date. */
  lost: string;
  services: ReadonlyMap<string, ServiceRow>;
  nodes: ReadonlyMap<string, NodeRow>;
  problems: readonly Problem[];
}

let cluster: Cluster = {
  isLoaded: false,
  lost: "",
  services: new Map(),
  nodes: new Map(),
  problems: [],
};
const listeners = new Set<() => void>();

function set(change: Partial<Cluster>): void {
  cluster = { ...cluster, ...change };
  for (const listener of listeners) listener();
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
    isLoaded: true,
    lost: "",
    services,
    nodes,
    problems: changes.Problems ?? before.problems,
  };
}

export function followCluster(): void {
  followObjects<Changes>(
    "/shoal/watch",
    (changes) => set(applyChanges(cluster, changes)),
    (lost) => set({ lost }),
  );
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
  [...rows].sort((a, b) => a.Name.localeCompare(b.Name, undefined, { numeric: true }));
