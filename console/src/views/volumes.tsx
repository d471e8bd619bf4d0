// Lists the local volumes of all nodes, and which node is the home of each.

import type { JSX } from "preact";
import { byName, useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { NodeRow, NodeVolume } from "../daemon/types";
import { Empty, ErrorText } from "../parts/basics";
import { sizeOf, usersOf } from "../parts/format";
import { Homes } from "../parts/homes";
import { messageOf, useLoaded } from "../parts/load";
import { Table } from "../parts/table";
import { useRights } from "../rights";
import { hrefOf } from "../route";

const AT_ONCE = 3; // number of nodes to ask at a time, so that other views still get a connection

export function Volumes(): JSX.Element {
  const { nodes, services } = useCluster();
  const isAdmin = useRights().may("admin");
  const all = byName(nodes.values());
  const silent = all.filter((node) => node.State !== "ready").map((node) => node.Name);
  return (
    <>
      <h1>Volumes</h1>
      <Homes only={() => true} when={services} empty={isAdmin ? "" : "No service has a local volume with a home."} />
      {isAdmin && (
        <section>
          <h2>Local volumes</h2>
          {silent.length > 0 && <p class="note">Not listed, because they do not answer: {silent.join(", ")}</p>}
          <VolumeTable nodes={all.filter((node) => node.State === "ready")} />
        </section>
      )}
    </>
  );
}

type Row = NodeVolume & { node: NodeRow };

async function volumesOf(nodes: NodeRow[]): Promise<{ rows: Row[]; errors: string[] }> {
  const [left, rows, errors] = [[...nodes], [] as Row[], [] as string[]];
  async function ask(): Promise<void> {
    for (let node = left.shift(); node !== undefined; node = left.shift()) {
      try {
        for (const volume of await get<NodeVolume[]>(`/shoal/nodes/${node.ID}/volumes`)) rows.push({ ...volume, node });
      } catch (error) {
        errors.push(`${node.Name}: ${messageOf(error).replaceAll(node.ID, node.Name)}`);
      }
    }
  }
  await Promise.all(Array.from({ length: AT_ONCE }, ask));
  return { rows: byName(rows), errors };
}

export function VolumeTable({ nodes }: { nodes: NodeRow[] }): JSX.Element {
  const { data } = useLoaded(() => volumesOf(nodes), [nodes.map((node) => node.ID).join()]);
  if (data === undefined) return <Empty>Loading …</Empty>;
  return (
    <>
      <ErrorText error={data.errors.join("\n")} />
      <Table<Row>
        name="volumes"
        rows={data.rows}
        keyOf={(row) => `${row.node.ID}/${row.Name}`}
        empty={data.errors.length === 0 ? "There are none." : ""}
        columns={[
          { title: "Volume", value: (row) => row.Name },
          { title: "Node", value: ({ node }) => node.Name, cell: ({ node }) => <a href={hrefOf("nodes", node.Name)}>{node.Name}</a> },
          { title: "Size", value: (row) => row.Size, cell: sizeOf },
          { title: "Used by", value: usersOf, isWide: true },
        ]}
      />
    </>
  );
}
