// Sums up the health of a stack's services, and the outcome of its last deployment.

import type { JSX } from "preact";
import { useCluster, type Cluster } from "../cluster";
import type { Problem, ServiceRow } from "../daemon/types";
import { State } from "./basics";
import { counted } from "./format";
import { isUpdating } from "./service_state";

const hasFailedDeployment = (name: string, { problems }: Cluster): boolean =>
  problems.some((problem) => problem.Kind === "stack" && problem.Name === name && problem.Severity === "error");

const affects = (problem: Problem, row: ServiceRow): boolean =>
  problem.ID === row.ID || (row.Routed === true && problem.Name === "shoal-proxy");

/** Return how many of the services have an error. The managers know, for example, that jobs need not run. */
function unhealthyOf(rows: readonly ServiceRow[], cluster: Cluster): number {
  const errors = cluster.problems.filter((problem) => problem.Severity === "error");
  return rows.filter((row) => errors.some((problem) => affects(problem, row))).length;
}

/** Return a number by which stacks in trouble come first. */
export const troubleOf = (name: string, rows: readonly ServiceRow[], cluster: Cluster): number =>
  unhealthyOf(rows, cluster) + Number(hasFailedDeployment(name, cluster));

export function StackHealth(props: { name: string; rows: readonly ServiceRow[]; isDeploying?: boolean }): JSX.Element {
  const { name, rows } = props;
  const cluster = useCluster();
  const count = unhealthyOf(rows, cluster);
  if (hasFailedDeployment(name, cluster))
    return <State name="error">deployment failed{count > 0 && `, ${count} of ${rows.length} unhealthy`}</State>;
  if (count > 0) return <State name="error">{count} of {rows.length} unhealthy</State>;
  if (cluster.lost !== "") return <State name="unknown" />;
  if (rows.length === 0) return <State name="shutdown">no services</State>;
  if (props.isDeploying === true || rows.some(isUpdating)) return <State name="updating" />;
  const stopped = rows.filter((row) => row.Stopped === true).length;
  if (stopped === rows.length) return <State name="shutdown">stopped</State>;
  if (stopped > 0) return <State name="warning">{stopped} of {rows.length} stopped</State>;
  const warnings = cluster.problems.filter(
    (one) => rows.some((row) => affects(one, row)) || (one.Kind === "stack" && one.Name === name),
  ).length;
  return warnings > 0 ? <State name="warning">{counted(warnings, "warning")}</State> : <State name="healthy" />;
}
