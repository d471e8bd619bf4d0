// Shows the remedy of a problem: its commands to copy, and a button for those that the console can do.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster, type Cluster } from "../cluster";
import type { Problem, Role } from "../daemon/types";
import { useRights } from "../rights";
import { NodeChange, type NodeAction } from "./node_change";
import { plain } from "./plain_text";
import { ServiceChange } from "./service_change";
import { StackRollback } from "./stack_rollback";

const NODE_ACTIONS: [string[], NodeAction, string][] = [
  [["activate"], "active", "Activate"],
  [["demote"], "demote", "Demote"],
  [["rm", "--force"], "remove", "Remove"],
];

interface Action {
  title: string;
  role: Role;
  dialog(onClose: () => void): JSX.Element;
}

/** Return the last argument of `command`, if the others are exactly `shoal` and `words`. */
function subjectOf(command: string[], ...words: string[]): string | undefined {
  const start = ["shoal", ...words];
  const fits = command.length === start.length + 1 && start.every((word, place) => word === command[place]);
  return fits ? command.at(-1) : undefined;
}

function actionsOf(command: string[], { services, nodes }: Cluster): Action[] {
  const rolledBack = subjectOf(command, "service", "rollback");
  const service = rolledBack && [...services.values()].find((row) => row.Name === rolledBack);
  if (service) {
    const dialog: Action["dialog"] = (onClose) => <ServiceChange id={service.ID} kind="rollback" onClose={onClose} />;
    return [{ title: `Roll back ${service.Name}`, role: "deploy", dialog }];
  }
  // Only the bare command: with a flag such as --to, it means another rollback than the dialog's.
  const stack = subjectOf(command, "stack", "rollback");
  if (stack !== undefined && [...services.values()].some((row) => row.Stack === stack)) {
    const dialog: Action["dialog"] = (onClose) => <StackRollback stack={stack} onClose={onClose} />;
    return [{ title: `Roll back stack ${stack}`, role: "deploy", dialog }];
  }
  const found = NODE_ACTIONS.find(([words]) => subjectOf(command, "node", ...words) !== undefined);
  if (found === undefined) return [];
  const [, kind, title] = found;
  const name = command.at(-1);
  // Host names need not be unique, and a button must not guess.
  const [node, other] = [...nodes.values()].filter((row) => row.Name === name || row.ID === name);
  if (node === undefined || other !== undefined) return [];
  if (kind === "remove" && node.Role === "manager") return []; // it has to be demoted first
  const dialog: Action["dialog"] = (onClose) => <NodeChange node={node} kind={kind} onClose={onClose} />;
  return [{ title: `${title} ${node.Name}`, role: "admin", dialog }];
}

export function Remedy({ problem }: { problem: Problem }): JSX.Element {
  const cluster = useCluster();
  const { may } = useRights();
  const [chosen, setChosen] = useState<Action>();
  // Prose may contain what users wrote, so only a part with arguments is a command.
  const parts = problem.RemedyParts ?? [{ Text: problem.Remedy }];
  const actions = parts.flatMap((part) => (part.Command ? actionsOf(part.Command, cluster) : []));
  return (
    <>
      <p>{parts.map((part, place) => (part.Command ? <Command key={place} text={part.Text} /> : part.Text))}</p>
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
