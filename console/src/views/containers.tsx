// Lists the containers of the connected node, and shows their logs. An admin gets those that belong to no service. Other
// roles see only those of their stacks' tasks.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { get, post, remove } from "../daemon/api";
import type { ContainerSummary } from "../daemon/types";
import { Ago, ErrorText, State } from "../parts/basics";
import { ChangeDialog } from "../parts/change";
import { compare, counted, portText, shortImage } from "../parts/format";
import { useLoaded, useTicks } from "../parts/load";
import { LogView } from "../parts/log_view";
import { Table } from "../parts/table";
import { useRights } from "../rights";
import { hrefOf } from "../route";

const RELOAD_MS = 3000;
const ACTIONS = {
  Start: { effect: "It runs its command again.", apply: (id: string) => post(`/containers/${id}/start`) },
  Stop: { effect: "It gets its stop signal, and keeps its files.", apply: (id: string) => post(`/containers/${id}/stop`) },
  Remove: { effect: "Its files and its log are deleted. Its volumes stay.", apply: (id: string) => remove(`/containers/${id}`) },
};
type Action = keyof typeof ACTIONS;

const nameOf = (container: ContainerSummary): string => container.Names[0]?.slice(1) ?? container.Id.slice(0, 12);
const isOfTask = (container: ContainerSummary): boolean => container.Labels?.["com.docker.swarm.task.id"] !== undefined;
const hasEnded = ({ State: state }: ContainerSummary): boolean => ["created", "exited", "dead"].includes(state);

function portsOf({ Ports: ports }: ContainerSummary): string {
  const published = (ports ?? []).filter((port) => port.PublicPort !== undefined);
  const texts = published.map((port) =>
    portText({ HostIp: port.IP, PublishedPort: port.PublicPort, TargetPort: port.PrivatePort, Protocol: port.Type }),
  );
  return [...new Set(texts)].join(", ");
}

function Status({ container }: { container: ContainerSummary }): JSX.Element {
  const { State: state, Status: status } = container;
  const code = /^Exited \((\d+)\)/.exec(status)?.[1];
  if (code !== undefined) return <State name={code === "0" ? "shutdown" : "failed"}>exited ({code})</State>;
  return <State name={status.includes("(unhealthy)") ? "unhealthy" : state} />;
}

export function Containers(): JSX.Element {
  const { connection } = useCluster();
  const isAdmin = useRights().may("admin");
  const { data, error, reload } = useLoaded(
    () => get<ContainerSummary[]>("/containers/json", { all: true }),
    [useTicks(RELOAD_MS)],
  );
  const [change, setChange] = useState<{ action: Action; container: ContainerSummary }>();
  const rows = data?.filter((container) => isOfTask(container) !== isAdmin).sort((a, b) => compare(nameOf(a), nameOf(b)));
  const tasks = data?.filter((container) => isOfTask(container) && container.State === "running").length ?? 0;
  const buttons = (container: ContainerSummary): JSX.Element => (
    <div class="buttons">
      {(hasEnded(container) ? (["Start", "Remove"] as const) : (["Stop"] as const)).map((action) => (
        <button key={action} type="button" class={action === "Remove" ? "danger" : ""} onClick={() => setChange({ action, container })}>
          {action}
        </button>
      ))}
    </div>
  );
  return (
    <>
      <h1>Containers on {connection?.node ?? "this node"}</h1>
      <p class="summary">
        <span>{isAdmin ? "Standalone containers" : "Your services' containers"} on this node only.</span>
        {isAdmin && tasks > 0 && connection !== undefined && (
          <a href={hrefOf("nodes", connection.node)}>
            {connection.node} also runs {counted(tasks, "service task")}.
          </a>
        )}
      </p>
      <ErrorText error={error} />
      {rows !== undefined && (
        <Table
          name="containers"
          rows={rows}
          keyOf={(row) => row.Id}
          empty={isAdmin ? "There are no standalone containers." : "This node has no containers of your services."}
          columns={[
            { title: "Container", value: nameOf, cell: (row) => <a href={hrefOf("containers", nameOf(row))}>{nameOf(row)}</a> },
            { title: "State", value: (row) => row.State, cell: (row) => <Status container={row} /> },
            { title: "Image", value: (row) => shortImage(row.Image), isWide: true },
            { title: "Ports", value: portsOf, isWide: true },
            {
              title: "Created",
              value: (row) => -row.Created,
              cell: (row) => <Ago at={new Date(row.Created * 1000).toISOString()} />,
              isWide: true,
            },
            ...(isAdmin ? [{ title: "", cell: buttons }] : []),
          ]}
        />
      )}
      {change !== undefined && (
        <ChangeDialog
          title={`${change.action} container ${nameOf(change.container)}?`}
          action={change.action}
          isDangerous={change.action !== "Start"}
          apply={() => ACTIONS[change.action].apply(change.container.Id)}
          onClose={() => {
            setChange(undefined);
            reload();
          }}
        >
          <p>{ACTIONS[change.action].effect}</p>
        </ChangeDialog>
      )}
    </>
  );
}

export function ContainerLogs({ name }: { name: string }): JSX.Element {
  const heading = (
    <h1>
      <a href={hrefOf("containers")}>{name}</a> logs
    </h1>
  );
  return <LogView heading={heading} name={name} sources={[{ kind: "containers", id: name }]} nameOf={() => ""} />;
}
