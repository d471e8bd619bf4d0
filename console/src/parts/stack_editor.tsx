// Edits the compose file of a stack, shows its plan, and deploys it.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { deployStack } from "../daemon/api";
import type { Deployment, History, Loss, Plan, StackPart } from "../daemon/types";
import { ErrorText, useReveal } from "./basics";
import { PlanSteps } from "./change";
import { CodeEditor } from "./code_editor";
import { DeploymentState, Outcome } from "./deployments";
import { messageOf } from "./load";
import { actionWith, Losses } from "./losses";
import { changedOf, StackParts } from "./stack_parts";

const EXAMPLE = `services:
  web:
    image: nginx
    ports:
      - "8080:80"
    deploy:
      replicas: 2
`;

interface Planned {
  Parts: StackPart[];
  Plan: Plan;
  Losses?: Loss[];
  Notes: string[];
  /** The number of the last deployment when the plan was made. */
  After: number;
}

interface Deployed {
  Deployment?: Deployment;
  Notes: string[];
}

function Notes({ notes }: { notes: string[] }): JSX.Element | null {
  return notes.length === 0 ? null : <p class="note">{notes.join("\n")}</p>;
}

export function StackEditor(props: {
  name: string;
  deployed: string | undefined;
  isNew: boolean;
  history: History | undefined;
  onDeployed(): void;
}): JSX.Element {
  const { name, deployed, isNew, history } = props;
  // `base` is the text with which the editor began.
  const [base, setBase] = useState(deployed ?? (isNew ? EXAMPLE : ""));
  const [source, setSource] = useState(base);
  const [isEdited, setEdited] = useState(false);
  const [message, setMessage] = useState("");
  const [planned, setPlan] = useState<Planned & { source: string }>();
  const plan = planned?.source === source ? planned : undefined; // the user may type while it is made
  const losses = plan?.Losses ?? [];
  const [done, setDone] = useState<Deployed>();
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);
  const [isStored] = useState(deployed !== undefined); // otherwise the user types it here
  const [isShown, checkbox] = useReveal("Show the file");
  // After a rollback, or a deployment from elsewhere, the old text would undo it. What the user typed stays.
  if (deployed !== undefined && deployed !== base && !isEdited) {
    setBase(deployed);
    setSource(deployed);
    setPlan(undefined);
  }

  async function ask(work: () => Promise<void>): Promise<void> {
    setBusy(true);
    setError("");
    try {
      await work();
    } catch (problem) {
      setError(messageOf(problem));
      setPlan(undefined);
    }
    setBusy(false);
  }

  async function showPlan(): Promise<void> {
    setPlan({ ...(await deployStack<Planned>(name, { source, dryRun: true })), source });
    setDone(undefined);
  }

  async function deploy(): Promise<void> {
    const acceptedLosses = losses.map((loss) => loss.ID);
    setDone(await deployStack<Deployed>(name, { source, message: message.trim(), after: plan?.After, acceptedLosses }));
    setPlan(undefined);
    setMessage("");
    setEdited(false);
    props.onDeployed();
  }

  const isChanged = changedOf(plan?.Parts).length > 0 || losses.length > 0;
  // The same file again repeats the one-time services that have failed.
  const isWorthIt = plan !== undefined && (isChanged || history?.Deployments[0]?.State === "failed");
  const made = done?.Deployment;
  const stored = history?.Deployments.find((one) => one.Number === made?.Number) ?? made;
  return (
    <section>
      <h2>Compose file</h2>
      {deployed === undefined && !isNew && (
        <p>No compose file is stored for this stack. Deploying one here replaces the whole stack.</p>
      )}
      {isStored && checkbox}
      {(isShown || !isStored) && (
        <CodeEditor
          key={base}
          label="Compose file"
          initial={source}
          onChange={(text) => {
            setSource(text);
            setEdited(true);
            setPlan(undefined);
            setDone(undefined);
          }}
        />
      )}
      {done !== undefined && (
        <div class="outcome" role="status">
          {stored === undefined ? (
            <p>Deployed.</p>
          ) : (
            <>
              <p>
                Deployment {stored.Number} <DeploymentState deployment={stored} />
              </p>
              <Outcome deployment={stored} />
            </>
          )}
          <Notes notes={done.Notes} />
        </div>
      )}
      <ErrorText error={error} />
      {plan !== undefined && (
        <div class="outcome">
          <Notes notes={plan.Notes} />
          {!isChanged && <p>Nothing differs from what is deployed.{isWorthIt && " Deploy it to try again."}</p>}
          <StackParts parts={plan.Parts} />
          {isWorthIt && <PlanSteps plan={plan.Plan} />}
          <Losses losses={losses} />
          {isWorthIt && (
            <label>
              Message
              <input type="text" value={message} onInput={(event) => setMessage(event.currentTarget.value)} />
            </label>
          )}
        </div>
      )}
      <div class="buttons">
        <button type="button" disabled={isBusy || source.trim() === ""} onClick={() => void ask(showPlan)}>
          Show the plan
        </button>
        <button
          type="button"
          class={losses.length > 0 ? "main danger" : "main"}
          disabled={isBusy || !isWorthIt}
          onClick={() => void ask(deploy)}
        >
          {actionWith("Deploy", losses)}
        </button>
        {isBusy && <small class="check">Waiting for the cluster …</small>}
      </div>
    </section>
  );
}
