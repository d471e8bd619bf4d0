// Shows stacks and their compose files, and deploys or removes them.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { byName, stacksOf, useCluster } from "../cluster";
import { deployStack, filters, get, remove } from "../daemon/api";
import type { Plan, StackPart, StackSummary } from "../daemon/types";
import { Empty, ErrorText } from "../parts/basics";
import { ChangeDialog, PlanSteps, ValueDialog } from "../parts/change";
import { CodeEditor } from "../parts/code_editor";
import { counted } from "../parts/format";
import { messageOf, useLoaded } from "../parts/load";
import { StackHealth, troubleOf } from "../parts/stack_health";
import { Table } from "../parts/table";
import { useRights } from "../rights";
import { goTo, hrefOf } from "../route";
import { ServiceTable } from "./services";

const EXAMPLE = `services:
  web:
    image: nginx
    ports:
      - "8080:80"
    deploy:
      replicas: 2
`;

export function Stacks(): JSX.Element {
  const cluster = useCluster();
  const { data, error } = useLoaded(() => get<StackSummary[]>("/shoal/stacks"), [cluster.services.size]);
  const stacks = stacksOf(cluster);
  const [isNew, setNew] = useState(false);
  const rights = useRights();
  // The names that are left for a user who is limited to some stacks.
  const unused = rights.stacks?.filter((name) => data?.every((stack) => stack.Name !== name));
  return (
    <>
      <header class="head">
        <h1>Stacks</h1>
        {rights.may("deploy") && unused?.length !== 0 && (
          <button type="button" class="main" onClick={() => setNew(true)}>
            New stack
          </button>
        )}
      </header>
      <ErrorText error={error} />
      {data !== undefined && (
        <Table
          name="stacks"
          rows={byName(data)}
          keyOf={(stack) => stack.Name}
          empty="There are no stacks yet. A stack is deployed from a compose file."
          columns={[
            {
              title: "Stack",
              value: (stack) => stack.Name,
              cell: (stack) => <a href={hrefOf("stacks", stack.Name)}>{stack.Name}</a>,
            },
            {
              title: "Health",
              value: (stack) => -troubleOf(stacks.get(stack.Name) ?? [], cluster),
              cell: (stack) => <StackHealth rows={stacks.get(stack.Name) ?? []} />,
            },
            { title: "Services", value: (stack) => stack.Services },
            { title: "Networks", value: (stack) => stack.Networks, isWide: true },
            { title: "Secrets", value: (stack) => stack.Secrets, isWide: true },
            { title: "Configs", value: (stack) => stack.Configs, isWide: true },
          ]}
        />
      )}
      {isNew && (
        <ValueDialog
          title="New stack"
          label="Name"
          type="text"
          value={unused?.[0] ?? ""}
          choices={unused}
          onChosen={(name) => goTo("stacks", name)}
          onClose={() => setNew(false)}
        />
      )}
    </>
  );
}

export function Stack({ name }: { name: string }): JSX.Element {
  const { services } = useCluster();
  const rows = byName(services.values()).filter((row) => row.Stack === name);
  const { data: all, error } = useLoaded(
    () => get<StackSummary[]>("/shoal/stacks", { filters: filters({ name: [name] }) }),
    [name, rows.length],
  );
  const data = all?.find((stack) => stack.Name === name);
  const [isRemoving, setRemoving] = useState(false);
  const mayDeploy = useRights().may("deploy", name);
  if (all !== undefined && data === undefined && !mayDeploy) return <Empty>There is no stack {name}.</Empty>;
  return (
    <>
      <header class="head">
        <h1>
          {name} {rows.length > 0 && <StackHealth rows={rows} />}
        </h1>
        {data !== undefined && (
          <div class="buttons">
            <a class="button" href={hrefOf("stack-logs", name)}>
              Logs
            </a>
            {mayDeploy && (
              <button type="button" class="danger" onClick={() => setRemoving(true)}>
                Remove
              </button>
            )}
          </div>
        )}
      </header>
      <ErrorText error={error} />
      {rows.length > 0 && <ServiceTable rows={rows} />}
      {all !== undefined && mayDeploy && <Editor name={name} deployed={data?.Source} isNew={data === undefined} />}
      {data?.Source !== undefined && !mayDeploy && (
        <section>
          <h2>Compose file</h2>
          <pre class="panel">{data.Source}</pre>
        </section>
      )}
      {isRemoving && (
        <ChangeDialog
          title={`Remove ${name}?`}
          action="Remove"
          isDangerous
          apply={async () => {
            await remove(`/shoal/stacks/${encodeURIComponent(name)}`);
            goTo("stacks");
          }}
          onClose={() => setRemoving(false)}
        >
          <p>
            Its {counted(rows.length, "service")}, networks, secrets and configs are removed. Volumes
            stay.
          </p>
        </ChangeDialog>
      )}
    </>
  );
}

interface StackPlan {
  Parts: StackPart[];
  Plan: Plan;
  Notes: string[];
}

function Notes({ notes }: { notes: string[] }): JSX.Element | null {
  return notes.length === 0 ? null : <p class="note">{notes.join("\n")}</p>;
}

function Editor(props: {
  name: string;
  deployed: string | undefined;
  isNew: boolean;
}): JSX.Element {
  const { name, deployed, isNew } = props;
  const [source, setSource] = useState(deployed ?? (isNew ? EXAMPLE : ""));
  const [plan, setPlan] = useState<StackPlan>();
  const [done, setDone] = useState<string[]>(); // the notes of the last deployment
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);

  async function ask(dryRun: boolean): Promise<void> {
    setBusy(true);
    setError("");
    try {
      const answer = await deployStack<StackPlan>(name, source, dryRun);
      setPlan(dryRun ? answer : undefined);
      setDone(dryRun ? undefined : answer.Notes);
    } catch (problem) {
      setError(messageOf(problem));
      setPlan(undefined);
    }
    setBusy(false);
  }

  const changed = plan?.Parts.filter((part) => part.Action !== "keep") ?? [];
  return (
    <section>
      <h2>Compose file</h2>
      {deployed === undefined && !isNew && (
        <p>Another client deployed this stack, and kept its file. What you deploy here replaces it.</p>
      )}
      <CodeEditor
        label="Compose file"
        initial={source}
        onChange={(text) => {
          setSource(text);
          setPlan(undefined);
          setDone(undefined);
        }}
      />
      {done !== undefined && (
        <div class="outcome" role="status">
          <p>Deployed.</p>
          <Notes notes={done} />
        </div>
      )}
      <ErrorText error={error} />
      {plan !== undefined && (
        <div class="outcome">
          <Notes notes={plan.Notes} />
          {changed.length === 0 && <p>Nothing differs from what is deployed.</p>}
          <ul class="plan">
            {changed.map((part) => (
              <li key={`${part.Kind}${part.Name}`}>
                <b>{part.Action}</b> {part.Kind} {part.Name}
                {part.Changed !== undefined && <small> {part.Changed.join("; ")}</small>}
              </li>
            ))}
          </ul>
          {changed.length > 0 && <PlanSteps plan={plan.Plan} />}
        </div>
      )}
      <div class="buttons">
        <button type="button" disabled={isBusy || source.trim() === ""} onClick={() => void ask(true)}>
          Show the plan
        </button>
        <button
          type="button"
          class="main"
          disabled={isBusy || changed.length === 0}
          onClick={() => void ask(false)}
        >
          Deploy
        </button>
        {isBusy && <small class="check">Waiting for the cluster …</small>}
      </div>
    </section>
  );
}
