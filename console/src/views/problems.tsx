// Shows the cluster's problems, and what to do about them.

import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { summarized, useCluster } from "../cluster";
import type { LogLine } from "../daemon/log_lines";
import { joined, readLog } from "../daemon/logs";
import type { Problem } from "../daemon/types";
import { BackupNote } from "../parts/backups";
import { Ago, Empty, FactList, State } from "../parts/basics";
import { counted } from "../parts/format";
import { Remedy } from "../parts/remedy";
import { hrefOf } from "../route";

const LAST_LINES = 5;

export function Problems(): JSX.Element {
  const { problems: entries, isTryingRoutes, lost } = useCluster();
  const problems = summarized(entries);
  const none = lost !== "" ? "Problems are unknown" : isTryingRoutes ? "Checking routes …" : "No problems";
  return (
    <>
      <header class="head">
        <h1>{problems.length === 0 ? none : counted(problems.length, "problem")}</h1>
      </header>
      {problems.length === 0 && lost === "" && <Empty>All nodes are up, and all services are running.</Empty>}
      <ProblemCards problems={problems} />
      <BackupNote />
    </>
  );
}

export function ProblemCards({ problems }: { problems: readonly Problem[] }): JSX.Element {
  // The texts have counts that change. With them in the key, a card would lose its open dialog.
  const seen = new Map<string, number>();
  const keyOf = ({ ID: id }: Problem): string => `${id} ${seen.set(id, (seen.get(id) ?? 0) + 1).get(id)}`;
  return (
    <>
      {problems.map((problem) => (
        <ProblemCard key={keyOf(problem)} problem={problem} />
      ))}
    </>
  );
}

// Kinds of problems whose subjects have no page of their own.
const PLACES: Partial<Record<Problem["Kind"], string>> = { cluster: "nodes", alert: "problems", backup: "volumes" };

export const placeOf = ({ Kind, Name }: Problem): string =>
  PLACES[Kind] === undefined ? hrefOf(`${Kind}s`, Name) : hrefOf(PLACES[Kind]);

function ProblemCard({ problem }: { problem: Problem }): JSX.Element {
  const card = useRef<HTMLElement>(null);
  const lines = useLastLines(problem, card);
  const log = lines.length > 0 && (
    <>
      <pre>{lines.map((line) => line.text).join("\n")}</pre>
      <a href={hrefOf("logs", problem.Name)}>All logs</a>
    </>
  );
  return (
    <article ref={card} class={`problem ${problem.Severity}`}>
      <h2>
        <State name={problem.Severity} /> <a href={placeOf(problem)}>{problem.Name}</a> <bdi>{problem.Text}</bdi>
      </h2>
      <FactList
        facts={[
          ["Since", problem.Since && <Ago at={problem.Since} />],
          ["Cause", problem.Reasons.join("\n")],
          ["Effects", problem.Effects?.join("\n")],
          ["Log", log],
          ["Tried", problem.Tried],
          ["Remedy", problem.Remedy && <Remedy problem={problem} />],
        ]}
      />
    </article>
  );
}

/** Return the last lines that a task of the service wrote. Only cards on the screen ask for them. */
function useLastLines(problem: Problem, card: { current: HTMLElement | null }): LogLine[] {
  const [lines, setLines] = useState<LogLine[]>([]);
  const [isSeen, setSeen] = useState(false);
  // A user who is limited to some stacks sees the proxy's problems, but may not read its log.
  const hasLog = useCluster().services.has(problem.ID);
  useEffect(() => {
    if (problem.Kind !== "service" || !hasLog || card.current === null) return;
    const observer = new IntersectionObserver((entries) => setSeen(entries.at(-1)!.isIntersecting));
    observer.observe(card.current);
    return () => observer.disconnect();
  }, [hasLog]);
  useEffect(() => {
    if (!isSeen) return;
    let all: LogLine[] = [];
    return readLog(
      { kind: "services", id: problem.ID },
      { follow: false, tail: LAST_LINES },
      (added) => {
        all = joined(all, added.filter((line) => line.task !== ""));
      },
      () => setLines(all.filter((line) => line.task === all.at(-1)?.task).slice(-LAST_LINES)),
    );
  }, [isSeen, problem.Tried, problem.Reasons.join()]);
  return lines;
}
