// Shows one task: where it runs, its addresses, usage, health and log.

import type { ComponentChildren, JSX } from "preact";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { Health, Task as TaskObject, TaskUsage } from "../daemon/types";
import { Ago, ErrorText, Facts, State, useReveal } from "../parts/basics";
import { bytes, cpus, portText, span, withoutSharedHost } from "../parts/format";
import { useLoaded, useTicks } from "../parts/load";
import { LogView } from "../parts/log_view";
import { errorOf, nodeOf, stateOf, taskName } from "../parts/tasks";
import { useRights } from "../rights";
import { hrefOf } from "../route";

const REFRESH_MS = 3000;
const noName = (): string => "";

export function Task({ name: id }: { name: string }): JSX.Element {
  const cluster = useCluster();
  const { may } = useRights();
  const tick = useTicks(REFRESH_MS);
  const { data: task, error } = useLoaded(() => get<TaskObject>(`/tasks/${encodeURIComponent(id)}`), [tick]);
  if (task === undefined) return <ErrorText error={error} />;
  const service = cluster.services.get(task.ServiceID)?.Name ?? task.ServiceID;
  const [state, node, name] = [stateOf(task, cluster), nodeOf(task, cluster), taskName(task, cluster)];
  const { ContainerStatus: container, PortStatus: ports } = task.Status;
  const hasEnded = state === "failed" || state === "complete" || state === "shutdown";
  const addresses = (task.NetworksAttachments ?? []).flatMap(({ Network, Addresses }) =>
    Addresses.map((address) => `${address} in ${Network.Spec?.Name ?? "a removed network"}`),
  );
  return (
    <>
      <header class="head">
        <h1>
          {name} <State name={state} />
        </h1>
        {state === "running" && may("deploy") && (
          <a class="button" href={hrefOf("shell", service, task.ID)}>
            Shell
          </a>
        )}
      </header>
      <ErrorText error={error || errorOf(task, cluster)} />
      <div class="panels">
        <Facts
          title="Task"
          facts={[
            ["Service", <a href={hrefOf("services", service)}>{service}</a>],
            ["Node", node === "" ? "none yet" : <a href={hrefOf("nodes", node)}>{node}</a>],
            ["Image", withoutSharedHost(task.Spec.ContainerSpec?.Image ?? "")],
            ["Addresses", addresses.join("\n")],
            ["Host ports", ports?.Ports?.map(portText).join(", ")],
            ["Created", <Ago at={task.CreatedAt} />],
            ["Exit code", hasEnded ? container?.ExitCode : undefined],
            ["ID", <code>{task.ID}</code>],
            ["Container", container?.ContainerID && <code>{container.ContainerID.slice(0, 12)}</code>],
          ]}
        />
        {(state === "running" || state === "starting") && (
          <div class="stacked">
            <Usage task={task} tick={tick} />
            <HealthChecks task={task} node={node} tick={tick} />
          </div>
        )}
      </div>
      {container?.ContainerID && state !== "lost" && (
        <section class="inset">
          <LogView heading={<h2>Log</h2>} name={name} sources={[{ kind: "tasks", id: task.ID }]} nameOf={noName} />
        </section>
      )}
    </>
  );
}

function Usage({ task, tick }: { task: TaskObject; tick: number }): JSX.Element {
  const { data, error } = useLoaded(() => get<Record<string, TaskUsage>>("/shoal/usage"), [tick]);
  const used = data?.[task.ID];
  const { Limits: limits, Reservations: reserved } = task.Spec.Resources ?? {};
  const figure = (now: number | null | undefined, shown: (n: number) => string, ...bounds: number[]): string =>
    [
      now === undefined || now === null ? error || "not measured yet" : shown(now),
      bounds[0] && `${shown(bounds[0])} reserved`,
      bounds[1] && `limit ${shown(bounds[1])}`,
    ]
      .filter(Boolean)
      .join(", ");
  return (
    <Facts
      title="Usage"
      facts={[
        ["CPUs", figure(used?.CPUs, cpus, (reserved?.NanoCPUs ?? 0) / 1e9, (limits?.NanoCPUs ?? 0) / 1e9)],
        ["Memory", figure(used?.MemoryBytes, bytes, reserved?.MemoryBytes ?? 0, limits?.MemoryBytes ?? 0)],
      ]}
    />
  );
}

interface Container {
  State: { Health?: Health };
  Config: Pick<NonNullable<TaskObject["Spec"]["ContainerSpec"]>, "Healthcheck">;
}

/** Only a task's own node has the results of its checks. Managers learn when it becomes healthy or fails. */
function HealthChecks({ task, node, tick }: { task: TaskObject; node: string; tick: number }): JSX.Element {
  const id = task.Status.ContainerStatus?.ContainerID;
  const isHere = useCluster().connection?.nodeId === task.NodeID && Boolean(id);
  const { data } = useLoaded(
    async () => (isHere ? get<Container>(`/containers/${id}/json`) : undefined),
    [isHere, tick],
  );
  const [isShown, checkbox] = useReveal("Show the command");
  const check = data?.Config.Healthcheck ?? task.Spec.ContainerSpec?.Healthcheck;
  const [kind, ...command] = check?.Test ?? [];
  const health = data?.State.Health;
  if (kind === "NONE" || (data !== undefined && health === undefined))
    return <Facts title="Health" facts={[["Check", "none"]]} />;
  const last = health?.Log?.at(-1);
  const result: ComponentChildren = last !== undefined && (
    <>
      exit code {last.ExitCode}, <Ago at={last.End} />
      {last.Output.trim() !== "" && <pre>{last.Output.trim()}</pre>}
    </>
  );
  const status = health?.Status ?? (kind && (task.Status.State === "running" ? "healthy" : "starting"));
  return (
    <Facts
      title="Health"
      facts={[
        ["State", status && <State name={status} />],
        ["Check", kind === undefined ? "the image's, if it has one" : isShown ? <code>{command.join(" ")}</code> : checkbox],
        ["Interval", check?.Interval ? span(check.Interval / 1e9) : undefined],
        ["Last result", isHere ? result : id && <>on {node}: <code>shoal inspect {id.slice(0, 12)}</code></>],
      ]}
    />
  );
}
