// Shows how many tasks of a service run, how far a job is, and the published ports.

import type { JSX } from "preact";
import { useCluster, type Cluster } from "../cluster";
import { filters, get } from "../daemon/api";
import type { Service, ServiceRow } from "../daemon/types";
import { State } from "./basics";
import { portText } from "./format";
import { useLoaded } from "./load";

const IDS_MAX = 150; // in one request; the daemon refuses a path of more than 8 KiB

export const isJob = (row: ServiceRow): boolean => row.Mode.endsWith("-job");

export const isUpdating = (row: ServiceRow): boolean => row.Update === "updating" || row.Update === "rollback_started";

/** Return the ids of all objects with an error. A transient state, such as a starting task, is only a warning. */
export const failingIds = ({ problems }: Cluster): Set<string> =>
  new Set(problems.filter((problem) => problem.Severity === "error").map((problem) => problem.ID));

/** Return the services of `rows` that are jobs or have ports, by id. Rows have neither runs nor addresses. */
export function useDetails(rows: readonly ServiceRow[]): ReadonlyMap<string, Service> {
  const wanted = rows.filter((row) => isJob(row) || row.Ports.length > 0);
  const load = async (): Promise<Service[]> => {
    const found: Service[] = [];
    for (let start = 0; start < wanted.length; start += IDS_MAX) {
      const id = wanted.slice(start, start + IDS_MAX).map((row) => row.ID);
      found.push(...(await get<Service[]>("/services", { status: true, filters: filters({ id }) })));
    }
    return found;
  };
  // The daemon sends a row again whenever one of its tasks has changed, which matters only for jobs.
  const { data } = useLoaded(load, wanted.map((row) => (isJob(row) ? row : `${row.ID} ${row.UpdatedAt}`)));
  return new Map(data?.map((service) => [service.ID, service]));
}

export const portsOf = (row: ServiceRow, details: Service | undefined): string[] =>
  row.Ports.length === 0 ? [] : (details?.Endpoint?.Ports ?? []).map(portText);

/** `details` come from `useDetails`. Only jobs need them. */
export function TaskCount({ row, details }: { row: ServiceRow; details?: Service | undefined }): JSX.Element | null {
  const isFailing = failingIds(useCluster()).has(row.ID);
  // A service that is only short of tasks still serves.
  const isDown = isFailing && (row.Running === 0 || row.Verdict === "ready");
  const name = isDown ? "failed" : (row.Verdict ?? "unverified");
  if (row.Stopped === true) return <State name="shutdown">stopped</State>;
  if (isJob(row)) return details === undefined ? null : <JobState job={details} name={name} />;
  return (
    <State name={name}>
      {row.Running}/{row.Wanted}
    </State>
  );
}

function JobState({ job, name }: { job: Service; name: string }): JSX.Element {
  const { RunningTasks: running = 0, DesiredTasks: desired = 0, CompletedTasks: done = 0 } = job.ServiceStatus ?? {};
  const total = job.Spec.Mode.ReplicatedJob?.TotalCompletions ?? desired + done;
  if (job.RunSkipped === true) return <State name="complete">run skipped</State>;
  if (job.JobStatus?.LastExecution === undefined || (total === 0 && name !== "failed"))
    return <State name="shutdown">not run yet</State>;
  return (
    <State name={name}>
      {running > 0 && `${running} running, `}
      {done}/{total} complete
    </State>
  );
}
