// Chooses the spec that the rollback of a service returns to, so that the dialog can show it first.

import type { Revision, Service, ServiceSpec } from "../daemon/types";

const FAILED = "rollback of a failed update"; // the cause of a revision

export interface RollbackTarget {
  /** Undefined: there is none, and the daemon's refusal says why. */
  spec: ServiceSpec | undefined;
  /** Asks the daemon for exactly that spec. */
  query: { rollback: "previous" } | { rollbackTo: number };
}

const isSame = (a: ServiceSpec, b: ServiceSpec): boolean => JSON.stringify(a) === JSON.stringify(b);

/**
 * Choose as `shoal service rollback` does. An update that changed nothing has made `PreviousSpec` the
 * current spec. Then the target is the newest revision that differs, and that has not failed.
 */
export function rollbackTarget({ Spec: now, PreviousSpec: previous }: Service, history: Revision[]): RollbackTarget {
  const query = { rollback: "previous" } as const;
  if (previous === undefined || !isSame(previous, now)) return { spec: previous && restored(previous, now), query };
  let isUndone = false; // the rollback of a failed update undid all revisions since the one that it restored
  for (const { Revision: number, Spec: spec, Cause: cause } of history) {
    if (isSame({ ...spec, Mode: now.Mode }, now)) isUndone = cause === FAILED;
    else if (!isUndone) return { spec: restored(spec, now), query: { rollbackTo: number } };
  }
  return { spec: undefined, query };
}

/** An autoscaled service keeps its number of replicas. */
const restored = (spec: ServiceSpec, now: ServiceSpec): ServiceSpec =>
  spec.Labels?.["shoal.autoscale"] === undefined ? spec : { ...spec, Mode: now.Mode };
