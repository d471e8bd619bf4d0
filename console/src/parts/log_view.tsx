// Shows logs, with a filter. Only the visible lines are in the page, so it stays fast.

import type { ComponentChildren, JSX } from "preact";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { LogLine } from "../daemon/log_lines";
import { joined, LINES_MAX, readLog, type LogSource } from "../daemon/logs";
import { ErrorText, FilterField } from "./basics";
import { counted, localTime } from "./format";

const FIRST = 5000; // number of last lines to request from each task at first
const ROW = 20; // height of a line in pixels; style.css has the same value
const AROUND = 20; // number of lines to draw above and below the visible part
const RETRY_MS = 3000; // after a log has broken off, as at a change of the leader
const COLOURS = 7; // number of colours for tasks; style.css defines them

interface Props {
  heading: ComponentChildren;
  /** The name of the downloaded file, without its extension. */
  name: string;
  sources: LogSource[];
  /** The time of the first line to show. Without it, the view follows the last lines. */
  from?: string;
  nameOf(task: string): string;
}

export function LogView({ heading, name, sources, from, nameOf }: Props): JSX.Element {
  const [since, setSince] = useState(localTime(from ?? "").slice(0, 19));
  const [wanted, setWanted] = useState("");
  const [isFollowing, setFollowing] = useState(from === undefined);
  const { lines, error, hasEnded } = useLines(sources, since);
  const shown = useMemo(() => {
    const words = wanted.toLowerCase();
    if (words === "") return lines;
    return lines.filter((line) => `${nameOf(line.task)} ${line.text}`.toLowerCase().includes(words));
  }, [lines, wanted, nameOf]);

  function download(): void {
    const text = shown.map((line) => `${line.time} ${nameOf(line.task)} ${line.text}\n`);
    const link = document.createElement("a");
    link.href = URL.createObjectURL(new Blob(text, { type: "text/plain" }));
    link.download = `${name}.log`;
    link.click();
    URL.revokeObjectURL(link.href);
  }

  return (
    <div class="logs">
      <header class="head">
        {heading}
        <div class="buttons">
          <FilterField value={wanted} onChange={setWanted} label="Filter lines" />
          <input
            type="datetime-local"
            aria-label="Show lines from this time on"
            title="Show lines from this time on"
            step="1"
            value={since}
            onChange={(event) => setSince(event.currentTarget.value)}
          />
          <label class="check">
            <input
              type="checkbox"
              checked={isFollowing}
              onChange={(event) => setFollowing(event.currentTarget.checked)}
            />
            Follow
          </label>
          <button type="button" onClick={download}>
            Download
          </button>
        </div>
      </header>
      <ErrorText error={error} />
      <p class="summary">
        <span>
          {counted(shown.length, "line")}
          {shown.length < lines.length && ` of ${lines.length}`}
        </span>
        {lines[0]?.time && <span>from {localTime(lines[0].time).slice(0, 19).replace("T", " ")}</span>}
        <span>time zone {Intl.DateTimeFormat().resolvedOptions().timeZone}</span>
        {hasEnded && <span>the log has ended</span>}
      </p>
      <Lines lines={shown} nameOf={nameOf} isFollowing={isFollowing} onScrollUp={() => setFollowing(false)} />
    </div>
  );
}

const NO_LINES = { lines: [] as LogLine[], error: "", hasEnded: false };

/** Return the last lines of the logs, or those since a time, and all new ones. */
function useLines(sources: LogSource[], since: string): typeof NO_LINES {
  const [state, setState] = useState(NO_LINES);
  const [attempt, setAttempt] = useState(0);
  const ids = sources.map(({ id }) => id).join();
  useEffect(() => setState(NO_LINES), [ids, since]);
  useEffect(() => {
    let fresh: LogLine[] = [];
    let frame = 0;
    let retry = 0;
    let open = sources.length;
    let isFirst = true; // the lines of a broken attempt stay until this one has some

    function draw(): void {
      frame = 0;
      const added = fresh;
      fresh = [];
      setState((before) => ({ ...before, lines: joined(before.lines, added) }));
    }

    function onLines(lines: LogLine[]): void {
      if (isFirst && attempt > 0) setState(NO_LINES);
      isFirst = false;
      for (const line of lines) fresh.push(line);
      if (fresh.length > 2 * LINES_MAX) fresh = joined([], fresh); // a hidden tab gets no frames
      if (frame === 0) frame = requestAnimationFrame(draw);
    }

    function onEnd(error: string): void {
      const hasEnded = --open === 0;
      // The log of a service has no end, so it has broken off.
      if (retry === 0 && sources[0]?.kind === "services") retry = window.setTimeout(() => setAttempt(attempt + 1), RETRY_MS);
      setState((before) => ({ ...before, error: error || before.error, hasEnded }));
    }

    const part =
      since === ""
        ? { tail: Math.ceil(FIRST / sources.length) }
        : { since: Math.floor(new Date(since).getTime() / 1000) };
    const stops = sources.map((source) => readLog(source, { follow: true, ...part }, onLines, onEnd));
    return () => {
      cancelAnimationFrame(frame);
      for (const stop of stops) stop();
      clearTimeout(retry);
    };
  }, [ids, since, attempt]);
  return state;
}

function Lines(props: {
  lines: LogLine[];
  nameOf(task: string): string;
  isFollowing: boolean;
  onScrollUp(): void;
}): JSX.Element {
  const { lines, nameOf, isFollowing } = props;
  const box = useRef<HTMLDivElement>(null);
  const [view, setView] = useState({ top: 0, height: 600 });
  const colours = useRef(new Map<string, number>());

  useLayoutEffect(() => {
    const element = box.current;
    if (element !== null && isFollowing) element.scrollTop = element.scrollHeight;
  }, [lines, isFollowing, view.height]);
  useEffect(() => {
    const element = box.current;
    if (element === null) return;
    const observer = new ResizeObserver(() =>
      setView((before) => ({ ...before, height: element.clientHeight })),
    );
    observer.observe(element);
    return () => observer.disconnect();
  }, []);

  const first = Math.max(0, Math.floor(view.top / ROW) - AROUND);
  const drawn = lines.slice(first, Math.ceil((view.top + view.height) / ROW) + AROUND);
  const width = Math.max(0, ...drawn.map((line) => nameOf(line.task).length));
  return (
    <div
      ref={box}
      class="lines"
      tabIndex={0}
      aria-label="Log lines"
      onScroll={(event) => {
        const { scrollTop, scrollHeight, clientHeight } = event.currentTarget;
        if (isFollowing && scrollHeight - scrollTop - clientHeight > 3 * ROW && scrollTop < view.top)
          props.onScrollUp();
        setView({ top: scrollTop, height: clientHeight });
      }}
    >
      <div style={{ height: `${lines.length * ROW}px`, paddingTop: `${Math.min(first, lines.length) * ROW}px` }}>
        {drawn.map((line, place) => {
          const task = nameOf(line.task);
          if (!colours.current.has(task)) colours.current.set(task, colours.current.size % COLOURS);
          const [day, time] = localTime(line.time).split("T");
          return (
            <div key={first + place} class={line.isError ? "line stderr" : "line"}>
              <time dateTime={line.time}>
                <span class="wide">{day} </span>
                {time}
              </time>
              {width > 0 && <b class={`task${colours.current.get(task)}`}>{task.padEnd(width)}</b>}
              <bdi>{line.text}</bdi>
            </div>
          );
        })}
      </div>
    </div>
  );
}
