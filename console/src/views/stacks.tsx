// Shows stacks with their deployments and compose files, and rolls them back or removes them.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { byName, stacksOf, useCluster } from "../cluster";
import { filters, get, remove } from "../daemon/api";
import type { StackSummary } from "../daemon/types";
import { Backups } from "../parts/backups";
import { Empty, ErrorText, useReveal } from "../parts/basics";
import { ChangeDialog, ValueDialog } from "../parts/change";
import { Deployments, useHistory } from "../parts/deployments";
import { counted } from "../parts/format";
import { useLoaded } from "../parts/load";
import { RouteLinks } from "../parts/route_links";
import { StackDecisions } from "../parts/stack_decisions";
import { StackEditor } from "../parts/stack_editor";
import { StackHealth, troubleOf } from "../parts/stack_health";
import { StackRollback } from "../parts/stack_rollback";
import { Table } from "../parts/table";
import { useRights } from "../rights";
import { goTo, hrefOf } from "../route";
import { ServiceTable } from "./services";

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
              value: (stack) => -troubleOf(stack.Name, stacks.get(stack.Name) ?? [], cluster),
              cell: (stack) => <StackHealth name={stack.Name} rows={stacks.get(stack.Name) ?? []} />,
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
  const { may } = useRights();
  const history = useHistory(may("view", name) ? name : undefined, rows);
  const newest = history.data?.Deployments[0];
  const { data: all, error } = useLoaded(
    () => get<StackSummary[]>("/shoal/stacks", { filters: filters({ name: [name] }) }),
    [name, rows.length, newest?.Number, newest?.State],
  );
  const data = all?.find((stack) => stack.Name === name);
  const [isRemoving, setRemoving] = useState(false);
  const [rollback, setRollback] = useState<{ to?: number }>();
  const [isShown, checkbox] = useReveal("Show the file");
  const source = data?.Template || data?.Source;
  const mayDeploy = may("deploy", name);
  if (all !== undefined && data === undefined && !mayDeploy) return <Empty>There is no stack {name}.</Empty>;
  return (
    <>
      <header class="head">
        <h1>
          {name} {rows.length > 0 && <StackHealth name={name} rows={rows} isDeploying={newest?.State === "running"} />}
        </h1>
        {data !== undefined && (
          <div class="buttons">
            <a class="button" href={hrefOf("stack-logs", name)}>
              Logs
            </a>
            {mayDeploy && history.data !== undefined && (
              <button
                type="button"
                disabled={history.data.RollbackTo === 0}
                title={history.data.RollbackTo === 0 ? "There is no successful deployment to roll back to." : undefined}
                onClick={() => setRollback({})}
              >
                Roll back
              </button>
            )}
            {mayDeploy && (
              <button type="button" class="danger" onClick={() => setRemoving(true)}>
                Remove
              </button>
            )}
          </div>
        )}
      </header>
      {rows.length > 0 && (
        <div class="summary">
          <RouteLinks stack={name} when={rows.map((row) => row.UpdatedAt).join()} />
        </div>
      )}
      <ErrorText error={error || history.error} />
      {rows.length > 0 && <ServiceTable rows={rows} />}
      <Backups stack={name} />
      {data !== undefined && history.data !== undefined && (
        <Deployments history={history.data} onRollback={mayDeploy ? (to) => setRollback({ to }) : undefined} />
      )}
      {data !== undefined && may("view", name) && (
        <StackDecisions stack={name} when={[newest?.Number, newest?.State, ...rows.map((row) => row.UpdatedAt)].join()} />
      )}
      {all !== undefined && mayDeploy && (
        <StackEditor
          name={name}
          deployed={source}
          isNew={data === undefined}
          history={history.data}
          onDeployed={history.reload}
        />
      )}
      {source !== undefined && !mayDeploy && (
        <section>
          <h2>Compose file</h2>
          {checkbox}
          {isShown && <pre class="panel">{source}</pre>}
        </section>
      )}
      {rollback !== undefined && (
        <StackRollback
          stack={name}
          {...rollback}
          onClose={() => {
            setRollback(undefined);
            history.reload();
          }}
        />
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
