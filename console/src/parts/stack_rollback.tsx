// The dialog that rolls a stack back to an earlier deployment.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { loadHistory, rollBack } from "../daemon/deployments";
import type { History, Loss, Plan, StackPart } from "../daemon/types";
import { Ago, ErrorText } from "./basics";
import { ChangeDialog, Dialog } from "./change";
import { useLoaded } from "./load";
import { actionWith, Losses } from "./losses";
import { StackParts } from "./stack_parts";

interface Props {
  stack: string;
  /** The number of a deployment. Without it, the last good one before. */
  to?: number;
  onClose(): void;
}

interface Planned {
  Parts?: StackPart[];
  Plan: Plan;
  Warnings?: string[];
  Losses?: Loss[];
}

export function StackRollback(props: Props): JSX.Element | null {
  // Loaded once, so that the plan and the rollback itself are about the same deployments.
  const { data, error } = useLoaded(() => loadHistory(props.stack), []);
  if (data !== undefined) return <LoadedRollback {...props} history={data} />;
  return error === "" ? null : (
    <Dialog title="The deployments cannot be read" onClose={props.onClose}>
      <ErrorText error={error} />
    </Dialog>
  );
}

function LoadedRollback({ stack, to, history, onClose }: Props & { history: History }): JSX.Element {
  const [request] = useState({
    To: to ?? 0, // a number would also choose that deployment's variables, so the leader would not ask
    After: history.Deployments[0]?.Number ?? 0,
    RequestID: crypto.randomUUID(),
  });
  const [parts, setParts] = useState<StackPart[]>([]);
  const [losses, setLosses] = useState<Loss[]>([]);
  const accepted = losses.length === 0 ? {} : { AcceptedLosses: losses.map((loss) => loss.ID) };
  const target = history.Deployments.find((one) => one.Number === (to ?? history.RollbackTo));
  async function plan(): Promise<Plan> {
    const answer = await rollBack<Planned>(stack, request, true);
    setParts(answer.Parts ?? []);
    setLosses(answer.Losses ?? []);
    return { ...answer.Plan, Warnings: answer.Warnings ?? [] };
  }
  return (
    <ChangeDialog
      title={`Roll ${stack} back${target === undefined ? "" : ` to deployment ${target.Number}`}`}
      action={actionWith("Roll back", losses)}
      isDangerous={losses.length > 0}
      plan={plan}
      apply={() => rollBack(stack, { ...request, ...accepted })}
      onClose={onClose}
    >
      {target !== undefined && (
        <p class="long">
          <bdi>{target.Message}</bdi>{" "}
          <small>
            deployed <Ago at={target.CreatedAt} />
          </small>
        </p>
      )}
      <Losses losses={losses} />
      <p class="note">
        {losses.length === 0 ? "Data" : "Other data"} is not rolled back: volumes and databases stay as they are,
        including changes made by migrations. One-time services do not run.
      </p>
      <StackParts parts={parts} />
    </ChangeDialog>
  );
}
