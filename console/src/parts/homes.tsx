// Shows which nodes have the local volumes of services.

import type { JSX } from "preact";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { VolumeHome } from "../daemon/types";
import { hrefOf } from "../route";
import { ErrorText, State } from "./basics";
import { useLoaded } from "./load";

/** Lists the homes for which `only` is true. They are loaded again when `when` or a problem changes. */
export function Homes(props: { only(home: VolumeHome): boolean; when: unknown }): JSX.Element | null {
  const { problems } = useCluster();
  const { data, error } = useLoaded(() => get<VolumeHome[]>("/shoal/volume-homes"), [props.when, problems]);
  const homes = (data ?? []).filter(props.only);
  if (error === "" && homes.length === 0) return null;
  return (
    <section>
      <h2>Homes of volumes</h2>
      <ErrorText error={error} />
      <table>
        <thead>
          <tr>
            <th>Volume</th>
            <th>Service</th>
            <th>Home</th>
            <th class="wide">If the home cannot take the task</th>
            <th class="wide">Other copies</th>
          </tr>
        </thead>
        <tbody>
          {homes.map((home) => (
            <tr key={`${home.Service}/${home.Volume}`}>
              <td>{home.Volume}</td>
              <td>
                {home.ServiceID === "" ? (
                  <small>{home.Service === "" ? "none" : `${home.Service} (removed)`}</small>
                ) : (
                  <a href={hrefOf("services", home.Service)}>{home.Service}</a>
                )}
              </td>
              <td>
                {home.Node} {home.NodeState !== "ready" && <State name="down">{home.NodeState}</State>}
              </td>
              <td class="wide">{POLICIES[home.Policy] ?? "–"}</td>
              <td class="wide">{home.Copies.join(", ") || "–"}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}

const POLICIES: Record<string, string> = { home: "it waits", anywhere: "it starts without its files" };
