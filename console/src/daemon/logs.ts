// Opens the logs of services, tasks and containers, and keeps their lines in the order of time.

import { get, url } from "./api";
import { LogReader, type LogLine } from "./log_lines";
import { openStream, type Stream } from "./streams";
import type { Service, Task } from "./types";

export const LINES_MAX = 100_000; // maximum number of lines in memory; the oldest are removed

export interface LogSource {
  kind: "services" | "tasks" | "containers";
  id: string;
}

async function hasTerminal(kind: LogSource["kind"], path: string): Promise<boolean> {
  if (kind === "containers") return (await get<{ Config: { Tty: boolean } }>(`${path}/json`)).Config.Tty;
  const { Spec: spec } = await get<Service | Task>(path);
  return ("TaskTemplate" in spec ? spec.TaskTemplate : spec).ContainerSpec?.TTY === true;
}

/** Read a log. `onEnd` gets "" if nothing went wrong. Call the result to stop. */
export function readLog(
  { kind, id }: LogSource,
  query: { follow: boolean; since?: number; tail?: number },
  onLines: (lines: LogLine[]) => void,
  onEnd: (error: string) => void,
): () => void {
  let isOpen = true;
  let stream: Stream | undefined;
  async function begin(): Promise<void> {
    const path = `/${kind}/${encodeURIComponent(id)}`;
    const details = kind !== "containers";
    const reader = new LogReader(await hasTerminal(kind, path), details);
    if (!isOpen) return;
    const archived = query.since === undefined ? undefined : true;
    const all = { stdout: true, stderr: true, timestamps: true, details, archived, ...query };
    stream = openStream(
      { path: url(`${path}/logs`, all), terminal: false },
      { onData: (data) => onLines(reader.take(data)), onEnd },
    );
  }
  begin().catch((error: Error) => isOpen && onEnd(error.message));
  return () => {
    isOpen = false;
    stream?.close();
  };
}

/** Insert new lines by time. At first, lines of different tasks do not arrive in order. */
export function joined(lines: LogLine[], added: LogLine[]): LogLine[] {
  const all = lines.concat(added);
  const begin = lines.at(-1)?.time ?? "";
  const isSorted = added.every(
    (line, place) => line.time === "" || line.time >= (added[place - 1]?.time ?? begin),
  );
  const key = (line: LogLine): string => line.time || "~"; // the error that ends a log has no time, and comes last
  if (!isSorted) all.sort((a, b) => (key(a) < key(b) ? -1 : key(a) > key(b) ? 1 : 0));
  return all.length > LINES_MAX ? all.slice(all.length - LINES_MAX) : all;
}
