// Lists the deployments of a stack, with their differences, progress and outcome.

import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { followDeployment, loadHistory } from "../daemon/deployments";
import type { Deployment, DeploymentStep, History, ServiceRow } from "../daemon/types";
import { hrefOf } from "../route";
import { Ago, Empty, State } from "./basics";
import { span } from "./format";
import { useLoaded, useTicks, type Loaded } from "./load";
import { changedOf, StackParts } from "./stack_parts";

const HISTORY_MS = 5000; // a deployment that waits for its first step changes no row

/** Follow the deployments of the stack that has the services `rows`. Undefined: the user does not see it. */
export function useHistory(stack: string | undefined, rows: readonly ServiceRow[]): Loaded<History | undefined> {
  const history = useLoaded(
    async () => (stack === undefined ? undefined : await loadHistory(stack)),
    [stack, useTicks(HISTORY_MS), rows.map((row) => row.UpdatedAt).join()],
  );
  const [streamed, setStreamed] = useState<Deployment>();
  const [newest, ...earlier] = history.data?.Deployments ?? [];
  const running = newest?.State === "running" ? newest.Number : undefined;
  useEffect(() => {
    setStreamed(undefined);
    if (stack === undefined || running === undefined) return undefined;
    return followDeployment(stack, running, (deployment) => {
      setStreamed(deployment);
      if (deployment.State !== "running") history.reload();
    });
  }, [stack, running]);
  if (history.data === undefined || streamed === undefined || streamed.Number !== running) return history;
  return { ...history, data: { ...history.data, Deployments: [streamed, ...earlier] } };
}

/** A deployment that runs is not done, so it is not green like a task that runs. */
export function DeploymentState({ deployment }: { deployment: Deployment }): JSX.Element {
  if (deployment.IsUntried === true) return <State name="stored" />;
  const state = deployment.Verdict === "unverified" ? deployment.Verdict : deployment.State;
  return <State name={state === "running" ? "updating" : state}>{state}</State>;
}

/** Shows why a deployment has failed, or how far its services are. */
export function Outcome({ deployment }: { deployment: Deployment }): JSX.Element {
  const { State: state, Error: error, FailedTask: task, Services: services = [] } = deployment;
  return (
    <>
      {error && (
        <p class={state === "failed" ? "error-text" : "note"}>
          <bdi>{error}</bdi>
          {task && (
            <a class="below" href={hrefOf("tasks", task)}>
              Log of the failed task
            </a>
          )}
        </p>
      )}
      {state !== "succeeded" && (
        <ul class="progress" aria-label="Progress">
          {services.map((service) => (
            <li key={service.Name}>
              <a href={hrefOf("services", service.Name)}>{service.Name}</a>
              <StepState step={service} isOver={state !== "running"} />
              <bdi>{service.IsHeld && state !== "running" ? "" : service.Status}</bdi>
            </li>
          ))}
        </ul>
      )}
    </>
  );
}

function StepState({ step, isOver }: { step: DeploymentStep; isOver: boolean }): JSX.Element {
  if (step.IsHeld) return <State name="shutdown">{isOver ? "not changed" : "waiting"}</State>;
  if (step.IsReady) return <State name="ready" />;
  return <State name="updating">{isOver ? "not ready" : "under way"}</State>;
}

/** Without `onRollback`, the user may not roll back. */
export function Deployments(props: { history: History; onRollback: ((to: number) => void) | undefined }): JSX.Element {
  const { history, onRollback } = props;
  const { Deployments: all } = history;
  const isChanged = all.length > 0 && changedOf(history.Changes).length > 0;
  return (
    <section aria-label="Deployments">
      <h2>Deployments</h2>
      {all.length === 0 && (
        <Empty>No deployments recorded yet. Deploy from this page, or with: shoal stack deploy</Empty>
      )}
      {isChanged && (
        <div class="panel by-hand">
          <h3>Changed by hand since deployment {all[0]!.Number}</h3>
          <StackParts parts={history.Changes} />
        </div>
      )}
      {all.map((one, place) => (
        <Entry
          key={one.Number}
          deployment={one}
          isNewest={place === 0}
          onRollback={one.State === "succeeded" && (place > 0 || isChanged) ? onRollback : undefined}
        />
      ))}
    </section>
  );
}

function Entry(props: {
  deployment: Deployment;
  isNewest: boolean;
  onRollback: ((to: number) => void) | undefined;
}): JSX.Element {
  const { deployment, onRollback } = props;
  const { Number: number, Message: message, By: by, CreatedAt: start, FinishedAt: end } = deployment;
  const notes = [
    deployment.RolledBackBy && `Rolled back by deployment ${deployment.RolledBackBy}.`,
    end && `Ended after ${span((Date.parse(end) - Date.parse(start)) / 1000)}.`,
    changedOf(deployment.Parts).length === 0 && "No specs changed.",
  ];
  return (
    <details class="panel deployment" open={props.isNewest}>
      <summary>
        <b>{number}</b>
        <DeploymentState deployment={deployment} />
        <span class="message">
          {Boolean(deployment.RollbackTo) && `Rollback to ${deployment.RollbackTo}${message ? ": " : ""}`}
          <bdi>{message}</bdi>
        </span>
        <small>
          {by && (
            <>
              by <bdi>{deployment.Author ? `${by} (${deployment.Author})` : by}</bdi>,{" "}
            </>
          )}
          <Ago at={start} />
        </small>
      </summary>
      <Outcome deployment={deployment} />
      <StackParts parts={deployment.Parts} />
      <footer>
        <small>{notes.filter(Boolean).join(" ")}</small>
        {onRollback !== undefined && (
          <button type="button" onClick={() => onRollback(number)}>
            Roll back to {number}
          </button>
        )}
      </footer>
    </details>
  );
}
