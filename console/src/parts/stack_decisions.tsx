// Shows what a stack remembers and what Shoal has guessed for it, like `shoal stack inspect`.

import type { JSX } from "preact";
import { getIfKnown } from "../daemon/api";
import type { StackDecision } from "../daemon/types";
import { Empty, ErrorText } from "./basics";
import { useLoaded, useTicks } from "./load";

const RELOAD_MS = 30_000; // sizes, ports and pages are learned without a change of a service
const OPEN_GROUPS_MAX = 6;

/** Lists the decisions by service. They are loaded again when `when` changes. */
export function StackDecisions({ stack, when }: { stack: string; when: string }): JSX.Element {
  const path = `/shoal/stacks/${encodeURIComponent(stack)}/decisions`;
  const tick = useTicks(RELOAD_MS);
  const { data, error } = useLoaded(() => getIfKnown<{ Decisions: StackDecision[] }>(path), [path, when, tick]);
  const groups = new Map<string, StackDecision[]>();
  for (const decision of data?.Decisions ?? []) {
    groups.set(decision.Service, [...(groups.get(decision.Service) ?? []), decision]);
  }
  return (
    <section class="decisions">
      <h2>Remembered and guessed</h2>
      <ErrorText error={error} />
      {data === null && <Empty>This needs release 0.7.0 on the managers.</Empty>}
      {groups.size > 0 && (
        <p>
          <small>
            An override is a flag of <code>stack deploy</code>, a key or label in the compose file, or a command.
          </small>
        </p>
      )}
      {[...groups].map(([service, decisions]) => (
        <details key={service} open={groups.size <= OPEN_GROUPS_MAX}>
          <summary>{service || "The whole stack"}</summary>
          <table aria-label={`decisions for ${service || stack}`}>
            <thead>
              <tr>
                <th>What</th>
                <th>Value</th>
                <th>Source</th>
                <th>Override</th>
              </tr>
            </thead>
            <tbody>{decisions.map(row)}</tbody>
          </table>
        </details>
      ))}
    </section>
  );
}

function row(decision: StackDecision, index: number): JSX.Element {
  return (
    <tr key={index}>
      <td class="what">{`${decision.Kind} ${decision.Subject}`.trim()}</td>
      <td title={decision.Value}>{decision.Value.replace(/(@sha256:\w{12})\w{52}/, "$1")}</td>
      <td class="origin">{decision.Source}</td>
      <td class="override">{decision.Override !== "" && <code class="command">{decision.Override}</code>}</td>
    </tr>
  );
}
