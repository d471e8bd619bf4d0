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
 * Proven ones come first.
 */
export function rollbackTarget({ Spec: now, PreviousSpec: previous }: Service, history: Revision[]): RollbackTarget {
  const query = { rollback: "previous" } as const;
  if (previous === undefined || !isSame(previous, now)) return { spec: previous && restored(previous, now), query };
  let isUndone = false; // the rollback of a failed update undid all revisions since the one that it restored
  const kept: Revision[] = [];
  for (const revision of history) {
    if (isSame({ ...revision.Spec, Mode: now.Mode }, now)) isUndone = revision.Cause === FAILED;
    else if (!isUndone) kept.push(revision);
  }
  const target = kept.find((revision) => revision.Proven === true) ?? kept[0];
  if (target === undefined) return { spec: undefined, query };
  return { spec: restored(target.Spec, now), query: { rollbackTo: target.Revision } };
}

/** An autoscaled service keeps its number of replicas. */
const restored = (spec: ServiceSpec, now: ServiceSpec): ServiceSpec =>
  spec.Labels?.["shoal.autoscale"] === undefined ? spec : { ...spec, Mode: now.Mode };
