// Shows all nodes with their tasks and resources, and the details of one node.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { byName, useCluster } from "../cluster";
import { filters, get, post } from "../daemon/api";
import type { NodeRow, NodeVolume, Plan, Task, UsageSeries } from "../daemon/types";
import { Empty, ErrorText, Meter, State } from "../parts/basics";
import { ChangeDialog } from "../parts/change";
import { UsageChart } from "../parts/chart";
import { bytes, counted, slotOf } from "../parts/format";
import { Homes } from "../parts/homes";
import { useLoaded } from "../parts/load";
import { Tasks } from "../parts/tasks";
import { hrefOf } from "../route";
import { ProblemCard } from "./problems";

export function Nodes(): JSX.Element {
  const { nodes } = useCluster();
  const usage = useLoaded(() => get<Record<string, UsageSeries>>("/shoal/usage-history"), []);
  return (
    <>
      <header class="head">
        <h1>Nodes</h1>
      </header>
      <ErrorText error={usage.error} />
      <div class="cards">
        {byName(nodes.values()).map((node) => (
          <NodeCard key={node.ID} node={node} usage={usage.data?.[node.ID]} />
        ))}
      </div>
    </>
  );
}

/** Return the newest measured value. */
const newest = (values: (number | null)[] | undefined): number | undefined =>
  values?.findLast((value): value is number => value !== null);

function NodeCard({ node, usage }: { node: NodeRow; usage: UsageSeries | undefined }): JSX.Element {
  const cpus = newest(usage?.CPUs);
  const memory = newest(usage?.MemoryBytes);
  return (
    <a class="card" href={hrefOf("nodes", node.Name)}>
      <h2>{node.Name}</h2>
      <p>
        <State name={node.State} />{" "}
        {node.Availability !== "active" && <State name={node.Availability} />}{" "}
        <small>
          {node.Leader ? "leader" : node.Role}, {counted(node.Tasks, "task")}
        </small>
      </p>
      <Figure name="CPU used" used={cpus} total={node.CPUs} shown={(n) => n.toFixed(1)} />
      <Figure name="CPU reserved" used={node.ReservedCPUs} total={node.CPUs} shown={(n) => n.toFixed(1)} />
      <Figure name="Memory used" used={memory} total={node.Memory} shown={bytes} />
      <Figure name="Memory reserved" used={node.ReservedMemory} total={node.Memory} shown={bytes} />
    </a>
  );
}

function Figure(props: {
  name: string;
  used: number | undefined;
  total: number;
  shown(value: number): string;
}): JSX.Element | null {
  const { name, used, total, shown } = props;
  if (used === undefined) return null;
  const text = `${shown(used)} of ${shown(total)}`;
  return (
    <div class="figure">
      <small>{name}</small>
      <small>{text}</small>
      <Meter used={used} total={total} title={`${name}: ${text}`} />
    </div>
  );
}

type Change = "active" | "pause" | "drain" | "promote" | "demote" | "label";

const CHANGES: Record<Change, { title(name: string): string; action: string; about: string }> = {
  active: {
    title: (name) => `Let ${name} run new tasks`,
    action: "Activate",
    about: "Tasks come back with the next updates, or with: shoal node rebalance.",
  },
  pause: {
    title: (name) => `Place no new tasks on ${name}`,
    action: "Pause",
    about: "Tasks that run there stay.",
  },
  drain: {
    title: (name) => `Move all tasks of ${name} to other nodes`,
    action: "Drain",
    about: "Do this before you reboot or repair the machine.",
  },
  promote: {
    title: (name) => `Make ${name} a manager`,
    action: "Promote",
    about: "Use an odd number of managers: three can lose one, five can lose two.",
  },
  label: {
    title: (name) => `Change the labels of ${name}`,
    action: "Label",
    about: "Services choose nodes by labels: --constraint node.labels.NAME==VALUE.",
  },
  demote: {
    title: (name) => `Make ${name} a worker`,
    action: "Demote",
    about: "It no longer keeps the cluster's state.",
  },
};

interface NodeObject {
  Version: { Index: number };
  Spec: { Role: string; Availability: string; Labels?: Record<string, string>; Name?: string };
}

export function Node({ name }: { name: string }): JSX.Element {
  const cluster = useCluster();
  const node = [...cluster.nodes.values()].find((each) => each.Name === name || each.ID === name);
  const [change, setChange] = useState<Change>();
  const usage = useLoaded(() => get<Record<string, UsageSeries>>("/shoal/usage-history"), [name]);
  if (node === undefined) return <Empty>There is no node {name}.</Empty>;
  const series = usage.data?.[node.ID];
  const offered: Change[] = [
    ...(node.Availability === "active" ? (["pause", "drain"] as const) : (["active"] as const)),
    node.Role === "manager" ? "demote" : "promote",
    "label",
  ];
  return (
    <>
      <header class="head">
        <h1>
          {node.Name} <State name={node.State} />
        </h1>
        <div class="buttons">
          {offered.map((each) => (
            <button key={each} type="button" onClick={() => setChange(each)}>
              {CHANGES[each].action}
            </button>
          ))}
        </div>
      </header>
      <p class="summary">
        <span>{node.Address}</span>
        <span>{node.Leader ? "leader" : node.Role}</span>
        <span>{node.Availability}</span>
        <span>
          {node.CPUs} CPUs, {bytes(node.Memory)}
        </span>
        <span>release {node.Release}</span>
        {Object.entries(node.Labels).map(([label, value]) => (
          <span key={label}>
            {label}={value}
          </span>
        ))}
      </p>
      {cluster.problems
        .filter((problem) => problem.ID === node.ID)
        .map((problem) => (
          <ProblemCard key={problem.Text} problem={problem} />
        ))}
      {node.Availability === "drain" && (
        <p role="status">
          {node.Tasks === 0
            ? "All tasks have left: the machine can be switched off."
            : `${counted(node.Tasks, "task")} still to leave.`}
        </p>
      )}
      <NodeTasks node={node} />
      {series !== undefined && (
        <section>
          <h2>The last hour</h2>
          <div class="charts">
            <UsageChart title="CPUs" series={series} what="CPUs" />
            <UsageChart title="Memory" series={series} what="MemoryBytes" />
          </div>
        </section>
      )}
      <Homes only={(home) => home.NodeID === node.ID} when={node} />
      <Volumes node={node} />
      {change !== undefined && (
        <NodeChange node={node} kind={change} onClose={() => setChange(undefined)} />
      )}
    </>
  );
}

/** The daemon sends `node` again whenever one of its tasks has changed. */
function NodeTasks({ node }: { node: NodeRow }): JSX.Element {
  const { services } = useCluster();
  const loaded = useLoaded(
    () =>
      get<Task[]>("/tasks", { filters: filters({ node: [node.ID], "desired-state": ["running"] }) }),
    [node],
  );
  const nameOf = (task: Task): string => services.get(task.ServiceID)?.Name ?? task.ServiceID;
  return (
    <Tasks
      loaded={loaded}
      order={(a, b) => nameOf(a).localeCompare(nameOf(b))}
      empty="No task runs here."
      heading="Service"
      name={(task) => (
        <>
          <a href={hrefOf("services", nameOf(task))}>{nameOf(task)}</a>
          {slotOf(task) !== undefined && `.${slotOf(task)}`}
        </>
      )}
    />
  );
}

function Volumes({ node }: { node: NodeRow }): JSX.Element | null {
  const { data, error } = useLoaded(
    () => get<NodeVolume[]>(`/shoal/nodes/${node.ID}/volumes`),
    [node.ID],
  );
  if (error === "" && (data === undefined || data.length === 0)) return null;
  return (
    <section>
      <h2>Volumes</h2>
      <ErrorText error={error} />
      <table>
        <thead>
          <tr>
            <th>Volume</th>
            <th>Size</th>
            <th>Used by</th>
          </tr>
        </thead>
        <tbody>
          {(data ?? []).map((volume) => (
            <tr key={volume.Name}>
              <td>{volume.Name}</td>
              <td>{volume.Size < 0 ? "unknown" : bytes(volume.Size)}</td>
              <td>{[...volume.Services, ...volume.Containers].join(", ") || "nobody"}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

/** Return labels from lines of NAME=VALUE. */
const parseLabels = (text: string): Record<string, string> =>
  Object.fromEntries(
    text
      .split("\n")
      .map((line) => line.trim())
      .filter((line) => line !== "")
      .map((line) => {
        const [name = "", ...value] = line.split("=");
        return [name.trim(), value.join("=").trim()];
      }),
  );

function NodeChange(props: { node: NodeRow; kind: Change; onClose(): void }): JSX.Element {
  const { node, kind, onClose } = props;
  const { title, action, about } = CHANGES[kind];
  const [labels, setLabels] = useState(
    Object.entries(node.Labels)
      .map(([name, value]) => `${name}=${value}`)
      .join("\n"),
  );
  async function send<T>(dryRun?: boolean): Promise<T> {
    const { Spec: spec, Version: version } = await get<NodeObject>(`/nodes/${node.ID}`);
    const changed = { ...spec };
    if (kind === "label") changed.Labels = parseLabels(labels);
    else if (kind === "promote" || kind === "demote")
      changed.Role = kind === "promote" ? "manager" : "worker";
    else changed.Availability = kind;
    return post<T>(`/nodes/${node.ID}/update`, changed, { version: version.Index, dryRun });
  }
  return (
    <ChangeDialog
      title={title(node.Name)}
      action={action}
      plan={kind === "label" ? undefined : () => send<Plan>(true)}
      apply={() => send()}
      onClose={onClose}
    >
      <p>{about}</p>
      {kind === "label" && (
        <label>
          Labels, one in each line: NAME=VALUE
          <textarea
            rows={5}
            spellcheck={false}
            value={labels}
            onInput={(event) => setLabels(event.currentTarget.value)}
          />
        </label>
      )}
    </ChangeDialog>
  );
}
