// Shows the tasks, resource use, spec and revisions of a service, and changes it.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { filters, get } from "../daemon/api";
import type { Happening, Revision, Service as ServiceObject, ServiceRow, Task, UsageSeries } from "../daemon/types";
import { Ago, Empty, ErrorText, State, When } from "../parts/basics";
import { UsageChart, usePeriod } from "../parts/chart";
import { Events } from "../parts/events";
import { shortImage } from "../parts/format";
import { Homes } from "../parts/homes";
import { useLoaded, useTicks } from "../parts/load";
import { USAGE_MS } from "../parts/node_cards";
import { RouteLinks } from "../parts/route_links";
import { ServiceChange, type ServiceAction } from "../parts/service_change";
import { isJob, portsOf, TaskCount, useDetails } from "../parts/service_state";
import { Differences, Spec } from "../parts/spec";
import { Tasks } from "../parts/tasks";
import { ServiceTraffic } from "../parts/traffic";
import { useRights } from "../rights";
import { hrefOf } from "../route";
import { ProblemCards } from "./problems";

const TABS = { "": "Tasks", spec: "Spec", revisions: "Revisions" };

export function Service({ name, rest = "" }: { name: string; rest: string | undefined }): JSX.Element {
  const cluster = useCluster();
  const { may } = useRights();
  const row = [...cluster.services.values()].find((each) => each.Name === name || each.ID === name);
  const [change, setChange] = useState<ServiceAction>();
  const details = useDetails(row === undefined ? [] : [row]).get(row?.ID ?? "");
  if (row === undefined) {
    return <Empty>{cluster.isLoaded ? `There is no service ${name}.` : "Loading …"}</Empty>;
  }
  // Stopped services share one entry, whose id is the name of their stack.
  const problems = cluster.problems.filter(({ ID: id }) => id === row.ID || (row.Stopped === true && id === row.Stack));
  const button = (title: string, action: ServiceAction): JSX.Element => (
    <button type="button" class={action === "remove" ? "danger" : ""} onClick={() => setChange(action)}>
      {title}
    </button>
  );
  return (
    <>
      <header class="head">
        <h1>
          {row.Name} <TaskCount row={row} details={details} />
        </h1>
        <div class="buttons">
          <a class="button" href={hrefOf("logs", row.Name)}>
            Logs
          </a>
          {may("deploy") && (
            <>
              {isJob(row) && button("Run now", "run")}
              <a class="button" href={hrefOf("shell", row.Name)}>
                Shell
              </a>
              {row.Mode === "replicated" && button("Scale", "scale")}
              {button("Change image", "image")}
              {!isJob(row) && button("Restart", "restart")}
              {button("Roll back", "rollback")}
              {button("Remove", "remove")}
            </>
          )}
        </div>
      </header>
      <div class="summary">
        <span>{shortImage(row.Image)}</span>
        <span>{row.Mode}</span>
        {row.Stack !== "" && <a href={hrefOf("stacks", row.Stack)}>stack {row.Stack}</a>}
        {portsOf(row, details).map((port) => (
          <span key={port}>{port}</span>
        ))}
        {row.Update !== "" && (
          <span>
            last update: <State name={row.Update} />
          </span>
        )}
        {isJob(row) && details !== undefined && <Runs job={details} />}
        <RouteLinks stack={row.Stack} service={row.Name} when={row.UpdatedAt} />
      </div>
      <ProblemCards problems={problems} />
      <div class="tabs">
        {Object.entries(TABS).map(([tab, title]) => (
          <a key={tab} href={hrefOf("services", row.Name, tab)} aria-current={tab === rest ? "page" : undefined}>
            {title}
          </a>
        ))}
      </div>
      {rest === "spec" ? (
        <ServiceSpec row={row} />
      ) : rest === "revisions" ? (
        <Revisions row={row} />
      ) : (
        <>
          <ServiceTasks key={`tasks ${row.ID}`} row={row} />
          <Homes only={(home) => home.ServiceID === row.ID} when={row} />
          {row.Routed === true && <ServiceTraffic key={`traffic ${row.ID}`} row={row} />}
          <LastHour key={`hour ${row.ID}`} row={row} />
        </>
      )}
      {change !== undefined && <ServiceChange id={row.ID} kind={change} onClose={() => setChange(undefined)} />}
    </>
  );
}

/** Shows when a job runs. */
function Runs({ job }: { job: ServiceObject }): JSX.Element {
  const schedule = job.Spec.Labels?.["shoal.schedule"];
  const { LastExecution: last, NextExecution: next, SkippedAt: skipped } = job.JobStatus ?? {};
  const times = { "next run": next, "last run": job.RunSkipped === true ? undefined : last, "skipped a run": skipped };
  return (
    <>
      {schedule !== undefined && (
        <span>
          schedule <code>{schedule}</code>
          {!schedule.includes("TZ=") && " (UTC)"}
        </span>
      )}
      {Object.entries(times).map(
        ([name, at]) =>
          at !== undefined && (
            <span key={name}>
              {name} <When at={at} />
            </span>
          ),
      )}
      {job.RunSkipped === true && <span>The rollback of its stack did not run it again.</span>}
    </>
  );
}

/** The daemon sends `row` again whenever one of the tasks has changed. */
function ServiceTasks({ row }: { row: ServiceRow }): JSX.Element {
  const loaded = useLoaded(
    () => get<Task[]>("/tasks", { filters: filters({ service: [row.ID] }) }),
    [row],
  );
  return <Tasks loaded={loaded} empty="It has no tasks." showNodes />;
}

function ServiceSpec({ row }: { row: ServiceRow }): JSX.Element {
  const { data, error } = useLoaded(() => get<ServiceObject>(`/services/${row.ID}`), [row.ID, row.UpdatedAt]);
  return (
    <>
      <ErrorText error={error} />
      {data !== undefined && <Spec spec={data.Spec} />}
    </>
  );
}

function Revisions({ row }: { row: ServiceRow }): JSX.Element {
  const { data, error } = useLoaded(() => get<Revision[]>(`/services/${row.ID}/history`), [row.ID, row.UpdatedAt]);
  return (
    <>
      <ErrorText error={error} />
      {data?.map((revision, place) => {
        const before = data[place + 1];
        return (
          <div key={revision.Revision} class="panel revision">
            <h3>
              Revision {revision.Revision}{" "}
              <small>
                {revision.Cause}
                {revision.By && <> by <bdi>{revision.By}</bdi></>}, <Ago at={revision.CreatedAt} />
              </small>
            </h3>
            {before === undefined ? (
              <small>No earlier revision is stored.</small>
            ) : (
              <Differences before={before.Spec} after={revision.Spec} />
            )}
          </div>
        );
      })}
      <a href={hrefOf("audit", row.Name)}>Audit log of {row.Name}</a>
    </>
  );
}

function LastHour({ row }: { row: ServiceRow }): JSX.Element {
  const service = row.ID;
  const [day, menu] = usePeriod();
  const usage = useLoaded(() => get<UsageSeries>("/shoal/usage-history", { service, day }), [day, useTicks(USAGE_MS)]);
  const events = useLoaded(() => get<Happening[]>("/shoal/history", { service }), [row]);
  return (
    <section>
      <h2>Usage and events</h2>
      {menu}
      <ErrorText error={usage.error || events.error} />
      {usage.data !== undefined && (
        <div class="charts">
          <UsageChart title="CPUs" series={usage.data} what="CPUs" />
          <UsageChart title="Memory" series={usage.data} what="MemoryBytes" />
        </div>
      )}
      {events.data !== undefined && <Events events={events.data} />}
    </section>
  );
}
