// Sums up the health of a stack's services.

import type { JSX } from "preact";
import { useCluster, type Cluster } from "../cluster";
import type { ServiceRow } from "../daemon/types";
import { State } from "./basics";

export const isUpdating = (row: ServiceRow): boolean => row.Update === "updating" || row.Update === "rollback_started";

/** Return how many of the services have a problem. The managers know, for example, that jobs need not run. */
export function troubleOf(rows: readonly ServiceRow[], { problems }: Cluster): number {
  const troubled = new Set(problems.map((problem) => problem.ID));
  return rows.filter((row) => troubled.has(row.ID)).length;
}

export function StackHealth({ rows }: { rows: readonly ServiceRow[] }): JSX.Element {
  const count = troubleOf(rows, useCluster());
  if (count > 0) return <State name="error">{count} of {rows.length} unhealthy</State>;
  if (rows.length === 0) return <State name="shutdown">no services</State>;
  return <State name={rows.some(isUpdating) ? "updating" : "healthy"} />;
}
