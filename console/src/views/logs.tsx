// Shows the logs of all tasks of a service, or of all services of a stack.

import type { JSX } from "preact";
import { useMemo, useRef } from "preact/hooks";
import { byName, stacksOf, useCluster } from "../cluster";
import { filters, get } from "../daemon/api";
import type { ServiceRow, Task } from "../daemon/types";
import { Empty } from "../parts/basics";
import { useLoaded } from "../parts/load";
import { LogView } from "../parts/log_view";
import { isJob, TaskCount, useDetails } from "../parts/service_state";
import { Table } from "../parts/table";
import { taskName } from "../parts/tasks";
import { hrefOf } from "../route";

const SERVICES_MAX = 50; // each takes a stream, of which a tab has 64 (`cli/console/websocket_channels.py`)

export function LogChoice(): JSX.Element {
  const rows = byName(useCluster().services.values());
  const details = useDetails(rows.filter(isJob));
  return (
    <>
      <header class="head">
        <h1>Logs</h1>
      </header>
      <Table
        name="services"
        rows={rows}
        keyOf={(row) => row.ID}
        empty="There are no services yet."
        columns={[
          {
            title: "Service logs",
            value: (row) => row.Name,
            cell: (row) => <a href={hrefOf("logs", row.Name)}>{row.Name}</a>,
          },
          {
            title: "Tasks",
            value: (row) => (isJob(row) ? 0 : row.Running - row.Wanted),
            cell: (row) => <TaskCount row={row} details={details.get(row.ID)} />,
          },
          {
            title: "Stack logs",
            value: (row) => row.Stack,
            cell: (row) => row.Stack !== "" && <a href={hrefOf("stack-logs", row.Stack)}>{row.Stack}</a>,
          },
        ]}
      />
    </>
  );
}

/** Shows the logs of service `name`. `rest` is the time of the first line to show; empty: the last lines. */
export function Logs({ name, rest }: { name: string; rest: string | undefined }): JSX.Element {
  const row = [...useCluster().services.values()].find((each) => each.Name === name || each.ID === name);
  if (row === undefined) return <Empty>There is no service {name}.</Empty>;
  return <ServiceLogs view="services" name={row.Name} rows={[row]} from={rest} />;
}

export function StackLogs({ name }: { name: string }): JSX.Element {
  const rows = stacksOf(useCluster()).get(name);
  if (rows === undefined) return <Empty>There is no stack {name} with services.</Empty>;
  if (rows.length > SERVICES_MAX) {
    return (
      <Empty>
        {name} has {rows.length} services, but this page can show at most {SERVICES_MAX}.{" "}
        <a href={hrefOf("logs")}>Choose a service</a>.
      </Empty>
    );
  }
  return <ServiceLogs view="stacks" name={name} rows={byName(rows)} />;
}

function ServiceLogs(props: { view: string; name: string; rows: ServiceRow[]; from?: string }): JSX.Element {
  const { view, name, rows, from } = props;
  const cluster = useCluster();
  // The daemon sends a row again whenever one of its tasks has changed.
  const { data } = useLoaded(
    () => get<Task[]>("/tasks", { filters: filters({ service: rows.map((row) => row.ID) }) }),
    [rows.length, ...rows],
  );
  const names = useRef(new Map<string, string>()); // also of tasks that the cluster has forgotten since
  const nameOf = useMemo(() => {
    for (const task of data ?? []) names.current.set(task.ID, taskName(task, cluster));
    return (task: string) => names.current.get(task) ?? task.slice(0, 6);
  }, [data]);
  return (
    <LogView
      heading={
        <h1>
          <a href={hrefOf(view, name)}>{name}</a> logs
        </h1>
      }
      name={name}
      sources={rows.map((row) => ({ kind: "services", id: row.ID }))}
      from={from}
      nameOf={nameOf}
    />
  );
}
