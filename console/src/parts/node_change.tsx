// Dialogs that change a node.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { showWarnings } from "../cluster";
import { get, post, remove } from "../daemon/api";
import type { NodeRow, NodeVolume, Plan, VolumeHome } from "../daemon/types";
import { ErrorText } from "./basics";
import { ChangeDialog, Dialog } from "./change";
import { sizeOf, usersOf } from "./format";
import { useLoaded } from "./load";

export type NodeAction = "active" | "pause" | "drain" | "promote" | "demote" | "label" | "remove";

export const CHANGES: Record<NodeAction, { title(name: string): string; action: string; about: string }> = {
  active: {
    title: (name) => `Let ${name} run new tasks`,
    action: "Activate",
    about: "Tasks return as services are updated. To move them now, run: shoal node rebalance NODE.",
  },
  pause: {
    title: (name) => `Place no new tasks on ${name}`,
    action: "Pause",
    about: "Its current tasks keep running.",
  },
  drain: {
    title: (name) => `Move all tasks of ${name} to other nodes`,
    action: "Drain",
    about: "Do this before you repair or remove the machine. A reboot does not need it.",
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
  remove: {
    title: (name) => `Remove ${name} from the cluster?`,
    action: "Remove",
    about: "Do this if the machine is lost. To come back, it has to join as a new node.",
  },
  demote: {
    title: (name) => `Make ${name} a worker`,
    action: "Demote",
    about: "It will no longer store the cluster's state.",
  },
};

interface NodeObject {
  Version: { Index: number };
  Spec: { Role: string; Availability: string; Labels?: Record<string, string>; Name?: string };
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

type Labels = Record<string, string>;

/** Apply to `now` only what the user has changed in `shown`, because others may have changed labels meanwhile. */
const edited = (now: Labels, shown: Labels, typed: Labels): Labels =>
  Object.fromEntries([
    ...Object.entries(now).filter(([name]) => shown[name] === typed[name]),
    ...Object.entries(typed).filter(([name]) => shown[name] !== typed[name]),
  ]);

async function removeNode(node: NodeRow): Promise<void> {
  const answer = await remove<{ Warnings?: string[] } | undefined>(`/nodes/${node.ID}`); // refused if it is up again
  showWarnings(answer?.Warnings ?? []);
}

export function NodeChange(props: { node: NodeRow; kind: NodeAction; onClose(): void }): JSX.Element {
  const { node, kind, onClose } = props;
  const { title, action, about } = CHANGES[kind];
  const [shown] = useState(node.Labels);
  const [labels, setLabels] = useState(
    Object.entries(node.Labels)
      .map(([name, value]) => `${name}=${value}`)
      .join("\n"),
  );
  const [isTyping, setTyping] = useState(kind === "label");
  async function send<T>(dryRun?: boolean): Promise<T> {
    const { Spec: spec, Version: version } = await get<NodeObject>(`/nodes/${node.ID}`);
    const changed = { ...spec };
    if (kind === "label") changed.Labels = edited(spec.Labels ?? {}, shown, parseLabels(labels));
    else if (kind === "promote" || kind === "demote")
      changed.Role = kind === "promote" ? "manager" : "worker";
    else changed.Availability = kind;
    return post<T>(`/nodes/${node.ID}/update`, changed, { version: version.Index, dryRun });
  }
  if (isTyping) {
    return (
      <Dialog title={title(node.Name)} onClose={onClose}>
        <p>{about}</p>
        <label>
          Labels, one per line: NAME=VALUE
          <textarea
            rows={5}
            spellcheck={false}
            value={labels}
            onInput={(event) => setLabels(event.currentTarget.value)}
          />
        </label>
        <div class="buttons">
          <button type="button" onClick={onClose}>
            Cancel
          </button>
          <button type="button" class="main" onClick={() => setTyping(false)}>
            Continue
          </button>
        </div>
      </Dialog>
    );
  }
  return (
    <ChangeDialog
      title={title(node.Name)}
      action={action}
      isDangerous={kind === "remove"}
      plan={kind === "remove" ? undefined : () => send<Plan>(true)}
      apply={() => (kind === "remove" ? removeNode(node) : send())}
      onClose={onClose}
    >
      <p>{about}</p>
      {kind === "drain" && node.State === "ready" && <StayingVolumes node={node} />}
      {kind === "remove" && <LostVolumes node={node} />}
    </ChangeDialog>
  );
}

function StayingVolumes({ node }: { node: NodeRow }): JSX.Element {
  const { data, error } = useLoaded(() => get<NodeVolume[]>(`/shoal/nodes/${node.ID}/volumes`), []);
  if (error !== "") return <ErrorText error={`The volumes of ${node.Name} are unknown: ${error}`} />;
  if (data === undefined) return <p>Looking for local volumes …</p>;
  if (data.length === 0) return <p>{node.Name} has no local volumes.</p>;
  return (
    <div class="note">
      Draining does not move data. These local volumes stay on {node.Name}:
      <ul class="plan">
        {data.map((volume) => (
          <li key={volume.Name}>
            <b>{volume.Name}</b> ({sizeOf(volume)}), used by {usersOf(volume)}
          </li>
        ))}
      </ul>
      To move one: <code>shoal volume move VOLUME NODE</code>
    </div>
  );
}

function LostVolumes({ node }: { node: NodeRow }): JSX.Element {
  const { data, error } = useLoaded(() => get<VolumeHome[]>("/shoal/volume-homes"), []);
  const names = new Set(data?.filter((home) => home.NodeID === node.ID).map((home) => home.Volume));
  const warning = `It is the home of ${[...names].join(", ")}. Rescue or restore these volumes first.`;
  return <ErrorText error={error || (names.size > 0 ? warning : "")} />;
}
