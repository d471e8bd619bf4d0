// Lists what went wrong in the last week, newest first.

import type { JSX } from "preact";
import { get } from "../daemon/api";
import type { Incident } from "../daemon/types";
import { hrefOf } from "../route";
import { Empty } from "./basics";
import { justBefore } from "./events";
import { useLoaded, useTicks, type Loaded } from "./load";

const RELOAD_MS = 10_000;
const TIME = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit" } as const;

export const useIncidents = (): Loaded<Incident[]> =>
  useLoaded(() => get<Incident[]>("/shoal/incidents"), [useTicks(RELOAD_MS)]);

export function Incidents({ incidents }: { incidents: Incident[] }): JSX.Element {
  if (incidents.length === 0) return <Empty>No incidents were recorded.</Empty>;
  const times = new Intl.DateTimeFormat([], TIME);
  return (
    <ol class="events incidents">
      {[...incidents].reverse().map((one) => (
        <li key={`${one.Kind}${one.SubjectID}${one.Start}`} class={one.End === null ? "error" : undefined}>
          <time dateTime={one.Start}>{times.format(new Date(one.Start))}</time>
          <span>
            {one.SubjectID === "" ? one.Name : <a href={hrefOf(one.Stack === null ? "nodes" : "services", one.Name)}>{one.Name}</a>}{" "}
            <bdi>{one.Text}</bdi>
            {one.Stack !== null && (
              <a class="then" href={hrefOf("logs", one.Name, justBefore(one.Start))}>
                logs at that time
              </a>
            )}
          </span>
        </li>
      ))}
    </ol>
  );
}
