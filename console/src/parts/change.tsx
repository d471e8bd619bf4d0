// Dialogs for changes of the cluster. They show the plan of a change before the user confirms it.

import type { ComponentChildren, JSX } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Plan } from "../daemon/types";
import { ErrorText } from "./basics";
import { counted } from "./format";
import { messageOf } from "./load";

const STEPS_SHOWN = 20;

/** Shows a dialog above the page. Escape closes it. */
export function Dialog(props: {
  title: string;
  onClose(): void;
  children: ComponentChildren;
}): JSX.Element {
  const dialog = useRef<HTMLDialogElement>(null);
  // The dialog takes the focus before the next key arrives. With useEffect, the first keys would be lost.
  useLayoutEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog ref={dialog} onClose={props.onClose} aria-label={props.title}>
      <h2>{props.title}</h2>
      {props.children}
    </dialog>
  );
}

/** Asks for one value. */
export function ValueDialog(props: {
  title: string;
  label: string;
  type: "text" | "number";
  value: string;
  /** The only values to offer. */
  choices?: string[] | undefined;
  onChosen(value: string): Promise<void> | void;
  onClose(): void;
}): JSX.Element {
  const [value, setValue] = useState(props.value);
  return (
    <Dialog title={props.title} onClose={props.onClose}>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          void props.onChosen(value.trim());
        }}
      >
        <label>
          {props.label}
          {props.choices === undefined ? (
            <input
              type={props.type as "number"}
              min="0"
              required
              autofocus
              value={value}
              onInput={(event) => setValue(event.currentTarget.value)}
            />
          ) : (
            <select value={value} onChange={(event) => setValue(event.currentTarget.value)}>
              {props.choices.map((choice) => (
                <option key={choice}>{choice}</option>
              ))}
            </select>
          )}
        </label>
        <div class="buttons">
          <button type="button" onClick={props.onClose}>
            Cancel
          </button>
          <button class="main">Continue</button>
        </div>
      </form>
    </Dialog>
  );
}

export function PlanSteps({ plan }: { plan: Plan }): JSX.Element {
  const warnings = (plan.Warnings ?? []).map((text) => (
    <p key={text}>
      <b>Warning:</b> {text}
    </p>
  ));
  if (plan.Steps.length === 0) {
    return (
      <>
        {warnings}
        <p>No task would change.</p>
      </>
    );
  }
  return (
    <>
      {warnings}
      <ul class="plan">
        {plan.Steps.slice(0, STEPS_SHOWN).map((step) => (
          <li key={`${step.Service}.${step.Slot}.${step.ToNode}.${step.FromNode}`}>
            <b>{step.Action}</b> {step.Service}
            {step.Slot > 0 && `.${step.Slot}`} {describePlace(step.FromNode, step.ToNode)}
            {step.Reason !== undefined && step.Reason !== "" && <small> {step.Reason}</small>}
          </li>
        ))}
      </ul>
      {plan.Steps.length > STEPS_SHOWN && (
        <p>… and {counted(plan.Steps.length - STEPS_SHOWN, "more step")}.</p>
      )}
    </>
  );
}

function describePlace(from: string, to: string): string {
  if (from === to || from === "") return to === "" ? "" : `on ${to}`;
  return to === "" ? `on ${from}` : `from ${from} to ${to}`;
}

interface ChangeProps {
  title: string;
  /** Asks the cluster for the plan. If it is missing, `children` explain the change. */
  plan?: () => Promise<Plan>;
  apply(): Promise<unknown>;
  /** The text of the button. */
  action: string;
  isDangerous?: boolean;
  onClose(): void;
  children?: ComponentChildren;
}

/** Shows the plan of a change, and makes the change when the user confirms it. */
export function ChangeDialog(props: ChangeProps): JSX.Element {
  const [plan, setPlan] = useState<Plan>();
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(props.plan !== undefined);
  useEffect(() => {
    if (props.plan === undefined) return;
    props
      .plan()
      .then(setPlan, (problem: unknown) => setError(messageOf(problem)))
      .finally(() => setBusy(false));
  }, []);

  async function apply(): Promise<void> {
    setBusy(true);
    try {
      await props.apply();
      props.onClose();
    } catch (problem) {
      setError(messageOf(problem));
      setBusy(false);
    }
  }

  const isReady = !isBusy && (props.plan === undefined || plan !== undefined);
  return (
    <Dialog title={props.title} onClose={props.onClose}>
      {props.children}
      {plan !== undefined && <PlanSteps plan={plan} />}
      {isBusy && plan === undefined && props.plan !== undefined && <p>Planning …</p>}
      <ErrorText error={error} />
      <div class="buttons">
        <button type="button" onClick={props.onClose}>
          Cancel
        </button>
        <button
          type="button"
          class={props.isDangerous === true ? "main danger" : "main"}
          disabled={!isReady}
          onClick={() => void apply()}
        >
          {props.action}
        </button>
      </div>
    </Dialog>
  );
}
