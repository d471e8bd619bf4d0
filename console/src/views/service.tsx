// Shows the tasks, resource use and revisions of a service, and changes it.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { filters, get, post, remove } from "../daemon/api";
import type {
  Happening,
  Plan,
  Revision,
  Service as ServiceObject,
  ServiceRow,
  ServiceSpec,
  Task,
  UsageSeries,
} from "../daemon/types";
import { Ago, Empty, ErrorText, Replicas, State } from "../parts/basics";
import { ChangeDialog, ValueDialog } from "../parts/change";
import { UsageChart } from "../parts/chart";
import { shortImage, slotOf } from "../parts/format";
import { Homes } from "../parts/homes";
import { useLoaded } from "../parts/load";
import { differences } from "../parts/spec_differences";
import { Events } from "../parts/events";
import { Tasks } from "../parts/tasks";
import { goTo, hrefOf } from "../route";
import { ProblemCard } from "./problems";

type Change = "scale" | "image" | "restart" | "rollback" | "remove";

export function Service({ name }: { name: string }): JSX.Element {
  const cluster = useCluster();
  const row = [...cluster.services.values()].find((each) => each.Name === name || each.ID === name);
  const [change, setChange] = useState<Change>();
  const service = useLoaded(() => get<ServiceObject>(`/services/${encodeURIComponent(name)}`), [
    name,
    row?.UpdatedAt,
  ]);
  if (row === undefined) {
    return <Empty>{cluster.isLoaded ? `There is no service ${name}.` : "Loading …"}</Empty>;
  }
  const problems = cluster.problems.filter((problem) => problem.ID === row.ID);
  const isReplicated = row.Mode === "replicated";
  return (
    <>
      <header class="head">
        <h1>
          {row.Name} <Replicas running={row.Running} wanted={row.Wanted} />
        </h1>
        <div class="buttons">
          <a class="button" href={hrefOf("logs", row.Name)}>
            Logs
          </a>
          <a class="button" href={hrefOf("shell", row.Name)}>
            Shell
          </a>
          {isReplicated && <Action name="Scale" onClick={() => setChange("scale")} />}
          <Action name="Change image" onClick={() => setChange("image")} />
          <Action name="Restart" onClick={() => setChange("restart")} />
          <Action name="Roll back" onClick={() => setChange("rollback")} />
          <Action name="Remove" onClick={() => setChange("remove")} />
        </div>
      </header>
      <p class="summary">
        <span>{shortImage(row.Image)}</span>
        <span>{row.Mode}</span>
        {row.Stack !== "" && <a href={hrefOf("stacks", row.Stack)}>stack {row.Stack}</a>}
        {row.Ports.map((port) => (
          <span key={port}>{port}</span>
        ))}
        {row.Update !== "" && <State name={row.Update}>update {row.Update.replaceAll("_", " ")}</State>}
      </p>
      <ErrorText error={service.error} />
      {problems.map((problem) => (
        <ProblemCard key={problem.Text} problem={problem} />
      ))}
      <ServiceTasks key={`tasks ${row.ID}`} row={row} />
      <Homes only={(home) => home.ServiceID === row.ID} when={row} />
      <LastHour key={`hour ${row.ID}`} service={row.ID} />
      <Revisions name={row.Name} version={row.UpdatedAt} />
      {change !== undefined && service.data !== undefined && (
        <ServiceChange service={service.data} kind={change} onClose={() => setChange(undefined)} />
      )}
    </>
  );
}

function Action({ name, onClick }: { name: string; onClick(): void }): JSX.Element {
  return (
    <button type="button" onClick={onClick}>
      {name}
    </button>
  );
}

/** The daemon sends `row` again whenever one of the tasks has changed. */
function ServiceTasks({ row }: { row: ServiceRow }): JSX.Element {
  const { nodes } = useCluster();
  const loaded = useLoaded(
    () => get<Task[]>("/tasks", { filters: filters({ service: [row.ID] }) }),
    [row],
  );
  return (
    <Tasks
      loaded={loaded}
      order={(a, b) =>
        Number(b.DesiredState === "running") - Number(a.DesiredState === "running") ||
        (slotOf(a) ?? 0) - (slotOf(b) ?? 0) ||
        b.CreatedAt.localeCompare(a.CreatedAt)
      }
      empty="It has no tasks."
      heading="Task"
      name={(task) => slotOf(task) ?? "–"}
      nodeOf={({ NodeID: id }) => (id === undefined ? "–" : (nodes.get(id)?.Name ?? id))}
    />
  );
}

function LastHour({ service }: { service: string }): JSX.Element {
  const usage = useLoaded(() => get<UsageSeries>("/shoal/usage-history", { service }), [service]);
  const events = useLoaded(() => get<Happening[]>("/shoal/history", { service }), [service]);
  return (
    <section>
      <h2>The last hour</h2>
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

function Revisions({ name, version }: { name: string; version: string }): JSX.Element | null {
  const { data } = useLoaded(
    () => get<Revision[]>(`/services/${encodeURIComponent(name)}/history`),
    [name, version],
  );
  if (data === undefined || data.length < 2) return null;
  return (
    <section>
      <h2>Revisions</h2>
      {data.map((revision, place) => {
        const before = data[place + 1];
        const changed = before === undefined ? [] : differences(before.Spec, revision.Spec);
        return (
          <details key={revision.Revision} open={place === 0}>
            <summary>
              {revision.Revision}: {revision.Cause} <Ago at={revision.CreatedAt} />
            </summary>
            <ul class="differences">
              {changed.map((line) => (
                <li key={line.path}>
                  <code>{line.path}</code> <del>{line.before}</del> <ins>{line.after}</ins>
                </li>
              ))}
            </ul>
          </details>
        );
      })}
    </section>
  );
}

/** Return `spec` with another image, or so that all tasks are restarted. */
function withTasks(spec: ServiceSpec, change: { image?: string; restart?: boolean }): ServiceSpec {
  const tasks = spec.TaskTemplate;
  return {
    ...spec,
    TaskTemplate: {
      ...tasks,
      ForceUpdate: (tasks.ForceUpdate ?? 0) + (change.restart === true ? 1 : 0),
      ContainerSpec: { ...tasks.ContainerSpec, Image: change.image ?? tasks.ContainerSpec?.Image },
    },
  };
}

/** Return `image` with the present digest of its tag, so that all nodes run the same image. */
async function pinned(image: string): Promise<string> {
  if (image.includes("@")) return image;
  try {
    const found = await get<{ Descriptor: { digest: string } }>(`/distribution/${image}/json`);
    return `${image}@${found.Descriptor.digest}`;
  } catch {
    return image; // the daemon cannot reach the registry, so each node looks up the tag itself
  }
}

const TITLES: Record<Change, (name: string) => string> = {
  scale: (name) => `Scale ${name}`,
  image: (name) => `Change the image of ${name}`,
  restart: (name) => `Restart the tasks of ${name}`,
  rollback: (name) => `Return ${name} to the settings before its last update`,
  remove: (name) => `Remove ${name}`,
};
const ACTIONS = { scale: "Scale", image: "Change", restart: "Restart", rollback: "Roll back" };

function ServiceChange(props: {
  service: ServiceObject;
  kind: Change;
  onClose(): void;
}): JSX.Element {
  const { service, kind, onClose } = props;
  const { Spec: spec, ID: id } = service;
  const [chosen, setChosen] = useState<ServiceSpec | undefined>(
    kind === "restart" ? withTasks(spec, { restart: true }) : kind === "rollback" ? spec : undefined,
  );
  const title = TITLES[kind](spec.Name);
  if (kind === "remove") {
    return (
      <ChangeDialog
        title={`${title}?`}
        action="Remove"
        isDangerous
        apply={async () => {
          await remove(`/services/${id}`);
          goTo("services");
        }}
        onClose={onClose}
      >
        <p>Its tasks are stopped. Volumes, secrets and configs stay.</p>
      </ChangeDialog>
    );
  }
  if (chosen === undefined) {
    const isScale = kind === "scale";
    return (
      <ValueDialog
        title={title}
        label={isScale ? "Replicas" : "Image"}
        type={isScale ? "number" : "text"}
        value={
          isScale
            ? String(spec.Mode.Replicated?.Replicas ?? 1)
            : shortImage(spec.TaskTemplate.ContainerSpec?.Image ?? "")
        }
        onChosen={async (value) =>
          setChosen(
            isScale
              ? { ...spec, Mode: { Replicated: { Replicas: Number(value) } } }
              : withTasks(spec, { image: await pinned(value) }),
          )
        }
        onClose={onClose}
      />
    );
  }
  const send = <T,>(dryRun?: boolean): Promise<T> =>
    post<T>(`/services/${id}/update`, chosen, {
      version: service.Version.Index,
      rollback: kind === "rollback" ? "previous" : undefined,
      dryRun,
    });
  return (
    <ChangeDialog
      title={title}
      action={ACTIONS[kind]}
      plan={() => send<Plan>(true)}
      apply={() => send()}
      onClose={onClose}
    />
  );
}
