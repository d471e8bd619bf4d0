// Shows all nodes with their tasks and resources, and the details of one node.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { byName, summarized, useCluster } from "../cluster";
import { filters, get } from "../daemon/api";
import type { NodeRow, Task } from "../daemon/types";
import { Empty, FilterField, State } from "../parts/basics";
import { UsageChart } from "../parts/chart";
import { bytes, counted, matches } from "../parts/format";
import { Homes } from "../parts/homes";
import { JoinDialog } from "../parts/join";
import { useLoaded } from "../parts/load";
import { NodeCards, useNodeResources, useNodeUsage } from "../parts/node_cards";
import { CHANGES, NodeChange, type NodeAction } from "../parts/node_change";
import { isWanted, Tasks } from "../parts/tasks";
import { stacksText, useRights } from "../rights";
import { hrefOf } from "../route";
import { ProblemCards } from "./problems";
import { VolumeTable } from "./volumes";

export function Nodes(): JSX.Element {
  const { nodes } = useCluster();
  const rights = useRights();
  const [wanted, setWanted] = useState("");
  const [isJoining, setJoining] = useState(false);
  const shown = byName(nodes.values()).filter((node) =>
    matches(wanted, node.Name, node.Address, node.Role, node.State, node.Availability),
  );
  return (
    <>
      <header class="head">
        <h1>Nodes</h1>
        <div class="buttons">
          <FilterField value={wanted} onChange={setWanted} label="Filter nodes" />
          {rights.may("admin") && (
            <button type="button" onClick={() => setJoining(true)}>
              Add a node
            </button>
          )}
        </div>
      </header>
      {rights.stacks !== undefined && <p class="summary">Only tasks of {stacksText(rights)} are shown.</p>}
      {isJoining && <JoinDialog onClose={() => setJoining(false)} />}
      {shown.length === 0 && <Empty>No nodes match.</Empty>}
      {/* The daemon adds up only the reservations of tasks that the user sees. */}
      <NodeCards nodes={shown} showReserved={rights.stacks === undefined} />
    </>
  );
}

export function Node({ name }: { name: string }): JSX.Element {
  const cluster = useCluster();
  const { may, stacks } = useRights();
  const found = [...cluster.nodes.values()].filter((each) => each.Name === name || each.ID === name);
  const [node] = found;
  const [change, setChange] = useState<NodeAction>();
  const usage = useNodeUsage();
  const resources = useNodeResources();
  if (node === undefined) return <Empty>There is no node {name}.</Empty>;
  if (found.length > 1) return <Namesakes name={name} nodes={found} />;
  const series = usage.data?.[node.ID];
  const freeMemory = resources.data?.[node.ID]?.FreeMemoryBytes;
  const isDown = node.State === "down";
  const offered: NodeAction[] = [
    node.Availability === "active" ? "pause" : "active",
    ...(node.Availability === "drain" ? [] : (["drain"] as const)),
    "label",
    node.Role === "manager" ? "demote" : isDown ? "remove" : "promote",
  ];
  return (
    <>
      <header class="head">
        <h1>
          {node.Name} <State name={node.State} />
        </h1>
        {may("admin") && (
          <div class="buttons">
            {offered.map((each) => (
              <button key={each} type="button" class={each === "remove" ? "danger" : ""} onClick={() => setChange(each)}>
                {CHANGES[each].action}
              </button>
            ))}
          </div>
        )}
      </header>
      <p class="summary">
        <span>{node.Address}</span>
        <span>{node.Leader ? "leader" : node.Role}</span>
        <span>{node.Availability}</span>
        <span>
          {node.CPUs} CPUs, {bytes(node.Memory)}
          {freeMemory !== undefined && `, ${bytes(freeMemory)} free for tasks`}
        </span>
        <span>release {node.Release}</span>
        {Object.entries(node.Labels).map(([label, value]) => (
          <span key={label}>
            {label}={value}
          </span>
        ))}
      </p>
      <ProblemCards problems={summarized(cluster.problems).filter((problem) => problem.ID === node.ID)} />
      {node.Availability === "drain" && !isDown && stacks === undefined && (
        <p role="status">
          {node.Tasks > 0
            ? `Draining: ${counted(node.Tasks, "task")} remaining.`
            : isNeededForQuorum(node, [...cluster.nodes.values()])
              ? "Drained. Without this manager, the cluster loses its quorum."
              : "Drained. You can shut the machine down."}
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
      {may("view") && (
        <section>
          <h2>Local volumes</h2>
          <VolumeTable key={node.ID} nodeId={node.ID} />
        </section>
      )}
      {change !== undefined && (
        <NodeChange node={node} kind={change} onClose={() => setChange(undefined)} />
      )}
    </>
  );
}

function isNeededForQuorum(node: NodeRow, nodes: NodeRow[]): boolean {
  const managers = nodes.filter((each) => each.Role === "manager");
  const others = managers.filter((each) => each.ID !== node.ID && each.State === "ready");
  return node.Role === "manager" && others.length <= managers.length / 2;
}

/** A machine that has joined again has the name of its former node, and buttons must not guess. */
function Namesakes({ name, nodes }: { name: string; nodes: NodeRow[] }): JSX.Element {
  return (
    <>
      <h1>
        {nodes.length} nodes are named {name}
      </h1>
      <ul class="rows">
        {nodes.map((node) => (
          <li key={node.ID}>
            <span>
              <a href={hrefOf("nodes", node.ID)}>{node.ID}</a> <small>{`${node.Role}, ${node.Address}`}</small>
            </span>
            <State name={node.State} />
          </li>
        ))}
      </ul>
    </>
  );
}

/** The daemon sends `node` again whenever one of its tasks has changed. */
function NodeTasks({ node }: { node: NodeRow }): JSX.Element {
  // The tasks of a node that is down are replaced at once, and only these show what it had.
  const isDown = node.State === "down";
  const wanted: Record<string, string[]> = isDown ? {} : { "desired-state": ["running", "complete"] };
  const loaded = useLoaded(async () => {
    const tasks = await get<Task[]>("/tasks", { filters: filters({ node: [node.ID], ...wanted }) });
    return isDown ? tasks : tasks.filter(isWanted);
  }, [node]);
  const rights = useRights();
  const whose = rights.stacks === undefined ? "" : ` of ${stacksText(rights)}`;
  return <Tasks loaded={loaded} empty={`No tasks${whose} are running here.`} />;
}
