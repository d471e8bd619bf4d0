// Shows routes as links to the sites that they serve.

import type { JSX } from "preact";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { Certificate, Route } from "../daemon/types";
import { ErrorText, State } from "./basics";
import { useLoaded, useTicks } from "./load";

const RELOAD_MS = 5000;

function urlOf(route: Route, certificates: readonly Certificate[]): string {
  const end = certificates.find((one) => one.Host === route.Host)?.NotAfter;
  return `${end && Date.parse(end) > Date.now() ? "https" : "http"}://${route.Name}`;
}

export function RouteLink({ route, certificates }: { route: Route; certificates: readonly Certificate[] }): JSX.Element {
  const url = urlOf(route, certificates);
  const standsForMany = route.Host.includes("*");
  return (
    <span>
      {standsForMany ? (
        route.Name
      ) : (
        <a href={url} target="_blank" rel="noreferrer">
          {url}
        </a>
      )}
      {(route.MaintenancePage !== undefined || route.IsStopped === true) && (
        <>
          {" "}
          <State name="maintenance" />
        </>
      )}
    </span>
  );
}

/** Lists the routes of a stack, or only those of `service`, for a summary. `when` changes if they may have. */
export function RouteLinks(props: { stack: string; service?: string; when: string }): JSX.Element {
  const { stack, service, when } = props;
  const { problems } = useCluster();
  const routes = useLoaded(() => get<Route[]>("/shoal/routes", { stack }), [stack, when, problems]);
  const own = (routes.data ?? []).filter((route) => !route.Redirect && (service === undefined || route.Service === service));
  const certificates = useLoaded(
    async () => (own.length > 0 ? get<Certificate[]>("/shoal/certificates") : []),
    [own.length, problems, useTicks(RELOAD_MS)],
  );
  return (
    <>
      {own.map((route) => (
        <RouteLink key={route.Name} route={route} certificates={certificates.data ?? []} />
      ))}
      <ErrorText error={routes.error || certificates.error} />
    </>
  );
}
