// Shows the whole spec of a service, and the differences between two specs.

import type { JSX } from "preact";
import { filters, get } from "../daemon/api";
import type { Network } from "../daemon/types";
import { FactList, Facts, useReveal } from "./basics";
import { useLoaded } from "./load";
import { differences, masked, specLines, type Names } from "./spec_lines";

/** Return the names of networks. Until they are known, specs show their ids. */
function useNames(): Names {
  const { data } = useLoaded(() => get<Network[]>("/networks", { filters: filters({ scope: ["swarm"] }) }), []);
  return new Map(data?.map((network) => [network.Id, network.Name]));
}

export function Spec({ spec }: { spec: unknown }): JSX.Element {
  const [isShown, checkbox] = useReveal("Show values");
  const groups = new Map<string, Map<string, JSX.Element[]>>();
  for (const { group, field, text } of specLines(spec, useNames())) {
    const fields = groups.get(group) ?? new Map<string, JSX.Element[]>();
    const shown = isShown ? text : masked(`${group} ${field}`, text);
    groups.set(group, fields.set(field, [...(fields.get(field) ?? []), <code class="value">{shown}</code>]));
  }
  return (
    <>
      {checkbox}
      <div class="spec">
        {[...groups].map(([group, fields]) => (
          <Facts key={group} title={group} facts={[...fields]} />
        ))}
      </div>
      <details>
        <summary>JSON, with all values</summary>
        <pre>{JSON.stringify(spec, null, 2)}</pre>
      </details>
    </>
  );
}

export function Differences({ before, after }: { before: unknown; after: unknown }): JSX.Element {
  const names = useNames();
  const [isShown, checkbox] = useReveal("Show values");
  const found = differences(specLines(before, names), specLines(after, names));
  if (found.length === 0) return <p>The specs are the same.</p>;
  const shown = (name: string, text: string): string => (isShown ? text : masked(name, text));
  return (
    <>
      <FactList
        facts={found.map(({ name, removed, added }) => [
          name,
          [
            ...removed.map((text) => <del class="value">{shown(name, text)}</del>),
            ...added.map((text) => <ins class="value">{shown(name, text)}</ins>),
          ],
        ])}
      />
      {found.some(({ name, removed, added }) => [...removed, ...added].some((text) => masked(name, text) !== text)) && checkbox}
    </>
  );
}
