// Shows which nodes have the local volumes of services.

import type { JSX } from "preact";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { VolumeHome } from "../daemon/types";
import { hrefOf } from "../route";
import { ErrorText, State } from "./basics";
import { useLoaded } from "./load";
import { Table } from "./table";

/** Lists the homes for which `only` is true. They are loaded again when `when` or a problem changes. */
export function Homes(props: { only(home: VolumeHome): boolean; when: unknown }): JSX.Element | null {
  const { problems } = useCluster();
  const { data, error } = useLoaded(() => get<VolumeHome[]>("/shoal/volume-homes"), [props.when, problems]);
  const homes = (data ?? []).filter(props.only);
  if (error === "" && homes.length === 0) return null;
  return (
    <section>
      <h2>Volume homes</h2>
      <ErrorText error={error} />
      <Table
        name="homes"
        rows={homes}
        keyOf={(home) => `${home.Service}/${home.Volume}`}
        empty=""
        columns={[
          { title: "Volume", value: (home) => home.Volume },
          {
            title: "Service",
            value: (home) => home.Service,
            cell: (home) =>
              home.ServiceID === "" ? (
                <small>{home.Service === "" ? "none" : `${home.Service} (removed)`}</small>
              ) : (
                <a href={hrefOf("services", home.Service)}>{home.Service}</a>
              ),
          },
          {
            title: "Home",
            value: (home) => home.Node,
            cell: (home) => (
              <>
                {home.Node} {home.NodeState !== "ready" && <State name="down">{home.NodeState}</State>}
              </>
            ),
          },
          { title: "If the home is unavailable", value: (home) => POLICIES[home.Policy] ?? "–", isWide: true },
          { title: "Other copies", value: (home) => home.Copies.join(", ") || "–", isWide: true },
        ]}
      />
    </section>
  );
}

const POLICIES: Record<string, string> = { home: "the task waits", anywhere: "the task starts without its data" };
