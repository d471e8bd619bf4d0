// Dialogs that change a service.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { get, post, remove } from "../daemon/api";
import type { Plan, Revision, Service, ServiceSpec } from "../daemon/types";
import { goTo } from "../route";
import { ErrorText } from "./basics";
import { ChangeDialog, Dialog, ValueDialog } from "./change";
import { imageName } from "./format";
import { messageOf, useLoaded } from "./load";
import { rollbackTarget } from "./rollback_target";
import { Differences } from "./spec";

export type ServiceAction = "scale" | "image" | "restart" | "run" | "rollback" | "remove";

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

interface Distribution {
  Descriptor: { digest: string };
  Platforms?: { architecture?: string; os?: string }[] | null;
}

/** Return `spec` with `image`, its present digest and its platforms, as `shoal service update` does. */
async function withImage(spec: ServiceSpec, image: string, warn: (text: string) => void): Promise<ServiceSpec> {
  const isPinned = image.includes("@");
  try {
    const found = await get<Distribution>(`/distribution/${image}/json`);
    const changed = withTasks(spec, { image: isPinned ? image : `${image}@${found.Descriptor.digest}` });
    // Images and nodes have different names for 32-bit ARM.
    const Platforms = (found.Platforms ?? []).map(({ architecture = "", os = "" }) => ({
      ...(architecture !== "arm" && { Architecture: architecture }),
      OS: os,
    }));
    if (Platforms.length > 0) changed.TaskTemplate.Placement = { ...spec.TaskTemplate.Placement, Platforms };
    return changed;
  } catch (error) {
    warn(`${image} was not looked up: ${messageOf(error)}.${isPinned ? "" : " Nodes may run different images under that name."}`);
    return withTasks(spec, { image });
  }
}

const TITLES: Record<ServiceAction, (name: string) => string> = {
  scale: (name) => `Scale ${name}`,
  image: (name) => `Change the image of ${name}`,
  restart: (name) => `Restart the tasks of ${name}`,
  run: (name) => `Run ${name} now`,
  rollback: (name) => `Roll ${name} back to its previous spec`,
  remove: (name) => `Remove ${name}`,
};
const ACTIONS = { scale: "Scale", image: "Change", restart: "Restart", run: "Run", rollback: "Roll back" };

export function ServiceChange(props: { id: string; kind: ServiceAction; onClose(): void }): JSX.Element | null {
  const { id, kind, onClose } = props;
  const { data, error } = useLoaded(async () => {
    // In this order, the service's version guards the history, too.
    const service = await get<Service>(`/services/${id}`);
    return { service, history: kind === "rollback" ? await get<Revision[]>(`/services/${id}/history`) : [] };
  }, [id]);
  if (data !== undefined) return <LoadedChange {...data} kind={kind} onClose={onClose} />;
  return error === "" ? null : (
    <Dialog title="Cannot load the service" onClose={onClose}>
      <ErrorText error={error} />
    </Dialog>
  );
}

function LoadedChange(props: { service: Service; history: Revision[]; kind: ServiceAction; onClose(): void }): JSX.Element {
  const { service, history, kind, onClose } = props;
  const { Spec: spec, ID: id } = service;
  const [chosen, setChosen] = useState<ServiceSpec | undefined>(
    kind === "restart" || kind === "run" ? withTasks(spec, { restart: true }) : kind === "rollback" ? spec : undefined,
  );
  const [warning, setWarning] = useState("");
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
            : imageName(spec.TaskTemplate.ContainerSpec?.Image ?? "")
        }
        onChosen={async (value) =>
          setChosen(
            isScale
              ? { ...spec, Mode: { Replicated: { Replicas: Number(value) } } }
              : await withImage(spec, value, setWarning),
          )
        }
        onClose={onClose}
      />
    );
  }
  const back = kind === "rollback" ? rollbackTarget(service, history) : undefined;
  const after = kind === "image" ? chosen : back?.spec;
  const send = <T,>(dryRun?: boolean): Promise<T> =>
    post<T>(`/services/${id}/update`, chosen, {
      version: service.Version.Index,
      ...back?.query,
      dryRun,
    });
  return (
    <ChangeDialog
      title={title}
      action={ACTIONS[kind]}
      plan={() => send<Plan>(true)}
      apply={() => send()}
      onClose={onClose}
    >
      {warning !== "" && <p class="note">{warning}</p>}
      {after !== undefined && <Differences before={spec} after={after} />}
    </ChangeDialog>
  );
}
