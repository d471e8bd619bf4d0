// Lists the copies of volumes on all nodes, and which node is the home of each.

import type { JSX } from "preact";
import { useCluster } from "../cluster";
import { filters, get } from "../daemon/api";
import type { VolumeCopy } from "../daemon/types";
import { Backups } from "../parts/backups";
import { Ago, Empty, ErrorText, State } from "../parts/basics";
import { bytes } from "../parts/format";
import { Homes } from "../parts/homes";
import { useLoaded } from "../parts/load";
import { Table } from "../parts/table";
import { hrefOf } from "../route";

const MEANINGS: Record<string, string> = {
  home: "Services run where this copy is.",
  "in use": "Tasks that are not on the volume's home node use this copy.",
  "per node": "Its services have their own files on each node.",
  "left behind": "Tasks were started on another node without this data.",
  older: "Another copy was chosen instead.",
  "set aside": "A move or restore has kept these files under this name.",
  lost: "The files are gone from this node.",
  mounted: "It has options or a driver, so its files may be elsewhere.",
  unclaimed: "No service has its home here.",
};

export function Volumes(): JSX.Element {
  const { services } = useCluster();
  return (
    <>
      <h1>Volumes</h1>
      <p class="quiet-line">To move, restore or remove a volume, see <code>shoal volume --help</code>.</p>
      <section>
        <h2>Copies on all nodes</h2>
        <VolumeTable />
      </section>
      <Backups />
      <Homes only={() => true} when={services} />
    </>
  );
}

interface Listed {
  Volumes: VolumeCopy[];
  Warnings: string[] | null;
}

const userNames = (copy: VolumeCopy): string[] => [
  ...copy.Services,
  ...copy.Containers.map((name) => `container ${name}`),
  ...copy.RemovedServices.map((name) => `${name} (removed)`),
];

function Users({ copy }: { copy: VolumeCopy }): JSX.Element {
  const parts = userNames(copy).map((name, place) => (
    <span key={name}>
      {place > 0 && ", "}
      {place < copy.Services.length ? <a href={hrefOf("services", name)}>{name}</a> : name}
    </span>
  ));
  return parts.length > 0 ? <>{parts}</> : <>–</>;
}

/** Lists the copies on one node, or on all. Nodes measure their volumes only when the page opens. */
export function VolumeTable({ nodeId }: { nodeId?: string }): JSX.Element {
  const { services, problems } = useCluster();
  const by = nodeId === undefined ? undefined : filters({ node: [nodeId] });
  const stored = useLoaded(() => get<Listed>("/shoal/volumes", { filters: by }), [services, problems]);
  const live = useLoaded(() => get<Listed>("/shoal/volumes", { filters: by, size: true }), []);
  if (stored.data === undefined) return stored.error === "" ? <Empty>Loading …</Empty> : <ErrorText error={stored.error} />;
  const keyOf = (copy: VolumeCopy): string => `${copy.NodeID}/${copy.Name}`;
  const measured = new Map(live.data?.Volumes.filter((copy) => copy.IsMeasured).map((copy) => [keyOf(copy), copy]));
  const rows = stored.data.Volumes.map((copy) => {
    const { Size, ChangedAt, IsMeasured, Containers } = (copy.State !== "lost" && measured.get(keyOf(copy))) || copy;
    return { ...copy, Size, ChangedAt, IsMeasured, Containers };
  });
  return (
    <>
      <ErrorText error={stored.error || live.error} />
      {live.data?.Warnings?.map((text) => (
        <p key={text} class="note">
          {text}
        </p>
      ))}
      <Table<VolumeCopy>
        name="volumes"
        rows={rows}
        keyOf={keyOf}
        empty="There are no volumes."
        columns={[
          { title: "Volume", value: (copy) => copy.Name },
          {
            title: "Node",
            value: (copy) => copy.Node,
            cell: (copy) => (
              <>
                {copy.NodeState === "removed" ? copy.Node : <a href={hrefOf("nodes", copy.Node)}>{copy.Node}</a>}{" "}
                {copy.NodeState !== "ready" && <State name="down">{copy.NodeState}</State>}
              </>
            ),
          },
          {
            title: "State",
            value: (copy) => copy.State,
            cell: (copy) => (
              <span title={MEANINGS[copy.State]}>
                <State name={copy.State} />
              </span>
            ),
          },
          {
            title: "Size",
            value: (copy) => copy.Size,
            cell: (copy) =>
              copy.Size < 0 ? "–" : copy.IsMeasured ? bytes(copy.Size) : <span title="Last known size">~{bytes(copy.Size)}</span>,
          },
          {
            title: "Changed",
            value: (copy) => Date.parse(copy.ChangedAt ?? "") || 0,
            cell: (copy) => (copy.ChangedAt === null ? "–" : <Ago at={copy.ChangedAt} />),
            isWide: true,
          },
          { title: "Used by", value: (copy) => userNames(copy).join(", "), cell: (copy) => <Users copy={copy} />, isWide: true },
        ]}
      />
    </>
  );
}
