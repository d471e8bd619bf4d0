// Names tasks, shows their states, and lists those of a service or a node.

import type { JSX } from "preact";
import { useCluster, type Cluster } from "../cluster";
import type { Task } from "../daemon/types";
import { hrefOf } from "../route";
import { Ago, ErrorText, State } from "./basics";
import { compare, exactImage, slotOf } from "./format";
import type { Loaded } from "./load";
import { Table, type Column } from "./table";

const ON_ITS_NODE = new Set(["assigned", "accepted", "preparing", "ready", "starting", "running"]);

export const nodeOf = ({ NodeID: id }: Task, { nodes }: Cluster): string =>
  id === undefined ? "" : (nodes.get(id)?.Name ?? id);

/** Return the name that the command line shows: web.3, or web.NODE if the service is global. */
export const taskName = (task: Task, cluster: Cluster): string =>
  `${cluster.services.get(task.ServiceID)?.Name ?? task.ServiceID}.${slotOf(task) ?? nodeOf(task, cluster)}`;

/** Return the state of a task. On a node that is down it is "lost", whatever the node last reported. */
export function stateOf(task: Task, { nodes }: Cluster): string {
  const state = task.Status.State;
  if (nodes.get(task.NodeID ?? "")?.State === "down" && ON_ITS_NODE.has(state)) return "lost";
  return state === "ready" ? "waiting" : state; // a task that is ready does not run yet
}

/** Return why a task does not run, or "". */
export const errorOf = (task: Task, cluster: Cluster): string =>
  stateOf(task, cluster) === "lost"
    ? `node ${nodeOf(task, cluster)} is down`
    : (task.Status.Err ?? (task.Status.State === "pending" ? (task.Status.Message ?? "") : ""));

/** The tasks of a job have the desired state "complete", both while they run and afterwards. */
export const isWanted = ({ DesiredState: desired, Status: { State: state } }: Task): boolean =>
  desired === "complete" ? state === "pending" || ON_ITS_NODE.has(state) : desired === "running" || desired === "ready";

export function Tasks(props: { loaded: Loaded<Task[]>; empty: string; showNodes?: boolean }): JSX.Element {
  const cluster = useCluster();
  const { data, error } = props.loaded;
  const tasks = [...(data ?? [])].sort(
    (a, b) =>
      Number(isWanted(b)) - Number(isWanted(a)) ||
      compare(taskName(a, cluster), taskName(b, cluster)) ||
      compare(b.CreatedAt, a.CreatedAt),
  );
  const imageOf = (task: Task): string => exactImage(task.Spec.ContainerSpec?.Image ?? "");
  const node: Column<Task> = {
    title: "Node",
    value: (task) => nodeOf(task, cluster),
    cell: (task) => <a href={hrefOf("nodes", nodeOf(task, cluster))}>{nodeOf(task, cluster)}</a>,
  };
  const columns: Column<Task>[] = [
    {
      title: "Task",
      value: (task) => taskName(task, cluster),
      cell: (task) => <a href={hrefOf("tasks", task.ID)}>{taskName(task, cluster)}</a>,
    },
    {
      title: "State",
      value: (task) => `${stateOf(task, cluster)} ${errorOf(task, cluster)}`,
      cell: (task) => (
        <>
          <State name={stateOf(task, cluster)} />
          <bdi class="task-error">{errorOf(task, cluster)}</bdi>
        </>
      ),
    },
    ...(props.showNodes === true ? [node] : []),
    { title: "Image", value: imageOf, isWide: true },
    {
      title: "Since",
      value: (task) => -Date.parse(task.Status.Timestamp),
      cell: (task) => <Ago at={task.Status.Timestamp} />,
      isWide: true,
    },
  ];
  return (
    <section>
      <h2>Tasks</h2>
      <ErrorText error={error} />
      {data !== undefined && (
        <Table
          name="tasks"
          rows={tasks}
          columns={columns}
          keyOf={(task) => task.ID}
          classOf={(task) => (isWanted(task) || stateOf(task, cluster) === "lost" ? "" : "ended")}
          empty={props.empty}
        />
      )}
    </section>
  );
}
