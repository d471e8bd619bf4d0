// Shows the last good backup and check of the cluster and its volumes, and what has no backup.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { get, postAndWait } from "../daemon/api";
import type { BackupOverview, Covered } from "../daemon/types";
import { useRights } from "../rights";
import { hrefOf } from "../route";
import { Ago, Empty, ErrorText, State, When } from "./basics";
import { ChangeDialog } from "./change";
import { bytes } from "./format";
import { useLoaded, useTicks, type Loaded } from "./load";
import { Command } from "./remedy";
import { Table } from "./table";

const RELOAD_MS = 10_000;
const REPOSITORY = "/repository"; // it has checks, but no backup of its own

function useBackups(): Loaded<BackupOverview> {
  const { problems } = useCluster();
  return useLoaded(() => get<BackupOverview>("/shoal/backups"), [problems, useTicks(RELOAD_MS)]);
}

/** Says in one quiet line that some data has no backup. */
export function BackupNote(): JSX.Element | null {
  const note = useBackups().data?.Note;
  return note === undefined ? null : (
    <p class="quiet-line">
      <bdi>{note}</bdi> <a href={hrefOf("volumes")}>Details</a>
    </p>
  );
}

/** Lists the backups of one stack, or all. */
export function Backups({ stack }: { stack?: string }): JSX.Element | null {
  const { services } = useCluster();
  const { data, error, reload } = useBackups();
  if (data === undefined && error === "") return null;
  const own = new Set([...services.values()].filter((row) => row.Stack === stack).map((row) => row.Name));
  const covered = (data?.Covered ?? []).filter((one) => stack === undefined || one.Stack === stack);
  const uncovered = (data?.Uncovered ?? []).filter((one) => stack === undefined || one.Services.some((name) => own.has(name)));
  if (stack !== undefined && covered.length + uncovered.length === 0 && error === "") return null;
  return (
    <section>
      <h2>Backups</h2>
      <ErrorText error={error} />
      {data?.Address !== undefined ? (
        <>
          <p class="quiet-line">
            To <bdi>{data.Address}</bdi>; next{" "}
            {data.IsRecovering === true ? "when the restored cluster has its volumes again" : <When at={data.NextAt} />}
          </p>
          {covered.length > 0 && <CoveredTable rows={covered} />}
          {covered.length > 0 && <Actions stack={stack} onEnd={reload} />}
        </>
      ) : (
        data !== undefined && (
          <Empty>
            Backups are not enabled. An admin can enable them with: <Command text="shoal backup enable ADDRESS --kit FILE" />
          </Empty>
        )
      )}
      {uncovered.length > 0 && (
        <Table
          name="data without these backups"
          rows={uncovered}
          keyOf={(one) => `${one.Name} ${one.Services.join()}`}
          empty=""
          columns={[
            { title: "Not covered", value: (one) => one.Name },
            { title: "Used by", value: (one) => one.Services.join(", "), isWide: true },
            { title: "Reason", value: (one) => one.Reason },
          ]}
        />
      )}
    </section>
  );
}

const ACTIONS = [
  { path: "run", title: "Back up now", effect: "Containers that write to a volume are paused for a moment." },
  { path: "check", title: "Check backups", effect: "The newest backups are restored into scratch space. Services do not notice." },
];

function Actions({ stack, onEnd }: { stack: string | undefined; onEnd(): void }): JSX.Element | null {
  const [chosen, setChosen] = useState<(typeof ACTIONS)[number]>();
  if (!useRights().may(stack === undefined ? "admin" : "deploy", stack)) return null;
  return (
    <>
      <p class="buttons">
        {ACTIONS.map((action) => (
          <button key={action.path} type="button" onClick={() => setChosen(action)}>
            {action.title}
          </button>
        ))}
      </p>
      {chosen !== undefined && (
        <ChangeDialog
          title={`${chosen.title}: ${stack ?? "everything"}`}
          action="Start"
          apply={() => postAndWait(`/shoal/backups/${chosen.path}`, { name: stack }).finally(onEnd)}
          onClose={() => setChosen(undefined)}
        >
          <p>{chosen.effect} This can take minutes, and stops if you close the tab.</p>
        </ChangeDialog>
      )}
    </>
  );
}

function CoveredTable({ rows }: { rows: readonly Covered[] }): JSX.Element {
  return (
    <Table
      name="backups"
      rows={rows}
      keyOf={(one) => one.Name}
      empty=""
      columns={[
        { title: "Name", value: (one) => one.Name },
        { title: "Node", value: (one) => one.Node ?? "–", isWide: true },
        {
          title: "Last good backup",
          value: (one) => Date.parse(one.Status?.MadeAt ?? "") || 0,
          cell: ({ Name, Status }) =>
            Name === REPOSITORY && Status?.Error === undefined ? "–" : <Last at={Status?.MadeAt} error={Status?.Error} note={Status?.Warning} />,
        },
        {
          title: "Size",
          value: (one) => one.Status?.Size ?? 0,
          cell: ({ Name, Status }) => (Name === REPOSITORY || Status?.MadeAt === undefined ? "–" : bytes(Status.Size ?? 0)),
          isWide: true,
        },
        {
          title: "Last good check",
          value: (one) => Date.parse(one.Status?.CheckedAt ?? "") || 0,
          cell: ({ Status }) => <Last at={Status?.CheckedAt} error={Status?.CheckError} note={Status?.CheckResult} />,
        },
      ]}
    />
  );
}

/** Shows the time of the last success, and below it the error of a later attempt. */
function Last({ at, error, note }: Record<"at" | "error" | "note", string | undefined>): JSX.Element {
  return (
    <>
      {at === undefined ? "never" : <Ago at={at} />} {error !== undefined && <State name="failed">last attempt failed</State>}
      <small class="below">
        <bdi>{error ?? note}</bdi>
      </small>
    </>
  );
}
