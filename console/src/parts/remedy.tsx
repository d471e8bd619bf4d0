// Shows the remedy of a problem: its commands to copy, and a button for those that the console can do.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster, type Cluster } from "../cluster";
import type { Role } from "../daemon/types";
import { useRights } from "../rights";
import { NodeChange, type NodeAction } from "./node_change";
import { plain } from "./plain_text";
import { ServiceChange } from "./service_change";
import { StackRollback } from "./stack_rollback";

// A command follows a colon, a semicolon or a bracket, and ends where the sentence goes on.
const COMMAND = /(?<=^|[:;] |\(|\n *)((?:shoal|systemctl|journalctl|docker) .*?)(?=[;)\n]|[,.]\s|\.?$)/;
const NODE_COMMAND = /^shoal node (activate|demote|rm --force) (\S+)$/;
const NODE_ACTIONS: Record<string, [NodeAction, string]> = {
  activate: ["active", "Activate"],
  demote: ["demote", "Demote"],
  "rm --force": ["remove", "Remove"],
};

interface Action {
  title: string;
  role: Role;
  dialog(onClose: () => void): JSX.Element;
}

function actionsOf(command: string, { services, nodes }: Cluster): Action[] {
  const rolledBack = /^shoal service rollback (\S+)$/.exec(command)?.[1];
  const service = rolledBack && [...services.values()].find((row) => row.Name === rolledBack);
  if (service) {
    const dialog: Action["dialog"] = (onClose) => <ServiceChange id={service.ID} kind="rollback" onClose={onClose} />;
    return [{ title: `Roll back ${service.Name}`, role: "deploy", dialog }];
  }
  // Only the bare command: with a flag such as --to, it means another rollback than the dialog's.
  const stack = /^shoal stack rollback (\S+)$/.exec(command)?.[1];
  if (stack !== undefined && [...services.values()].some((row) => row.Stack === stack)) {
    const dialog: Action["dialog"] = (onClose) => <StackRollback stack={stack} onClose={onClose} />;
    return [{ title: `Roll back stack ${stack}`, role: "deploy", dialog }];
  }
  const [, verb = "", name] = NODE_COMMAND.exec(command) ?? [];
  // Host names need not be unique, and a button must not guess.
  const [node, other] = [...nodes.values()].filter((row) => row.Name === name || row.ID === name);
  if (node === undefined || other !== undefined) return [];
  const [kind, title] = NODE_ACTIONS[verb]!;
  if (kind === "remove" && node.Role === "manager") return []; // it has to be demoted first
  const dialog: Action["dialog"] = (onClose) => <NodeChange node={node} kind={kind} onClose={onClose} />;
  return [{ title: `${title} ${node.Name}`, role: "admin", dialog }];
}

export function Remedy({ text }: { text: string }): JSX.Element {
  const cluster = useCluster();
  const { may } = useRights();
  const [chosen, setChosen] = useState<Action>();
  const parts = text.split(COMMAND); // every second part is a command
  const actions = parts.flatMap((part, place) => (place % 2 === 1 ? actionsOf(part, cluster) : []));
  return (
    <>
      <p>{parts.map((part, place) => (place % 2 === 1 ? <Command key={place} text={part} /> : part))}</p>
      {actions.length > 0 && (
        <div class="buttons">
          {actions.map((action) =>
            may(action.role) ? (
              <button key={action.title} type="button" onClick={() => setChosen(action)}>
                {action.title}
              </button>
            ) : (
              <small key={action.title}>
                {action.title}: ask somebody with the role {action.role}.
              </small>
            ),
          )}
        </div>
      )}
      {chosen?.dialog(() => setChosen(undefined))}
    </>
  );
}

export function Command({ text }: { text: string }): JSX.Element {
  const [label, setLabel] = useState("Copy");
  const copy = (): Promise<void> =>
    navigator.clipboard.writeText(plain(text)).then(
      () => setLabel("Copied"),
      () => setLabel("Not copied"),
    );
  return (
    <span class="command">
      <code>{text}</code>
      <button type="button" onClick={() => void copy()} onBlur={() => setLabel("Copy")}>
        {label}
      </button>
    </span>
  );
}
