// Lists events of the last hour, newest first.

import type { JSX } from "preact";
import type { Happening } from "../daemon/types";
import { hrefOf } from "../route";
import { Ago, Empty } from "./basics";

const BEFORE_MS = 10_000;

/** Return a time shortly before `at`, at which the logs begin that explain the event. */
export const justBefore = (at: string): string =>
  new Date(new Date(at).getTime() - BEFORE_MS).toISOString();

export function Events(props: { events: Happening[]; showNames?: boolean }): JSX.Element {
  if (props.events.length === 0) return <Empty>Nothing happened.</Empty>;
  return (
    <ol class="events">
      {[...props.events].reverse().map((event) => (
        <li key={`${event.FirstAt}${event.ID}${event.Text}`} class={event.Severity}>
          <Ago at={event.At} />
          <span>
            {props.showNames === true && (
              <>
                <a href={hrefOf(`${event.Kind}s`, event.Name)}>{event.Name}</a>{" "}
              </>
            )}
            <bdi>{event.Text}</bdi>
            {(event.Count ?? 1) > 1 && ` (${event.Count} times)`}
            {event.Kind === "service" && event.Severity !== "info" && (
              <a class="then" href={hrefOf("logs", event.Name, justBefore(event.At))}>
                logs at that time
              </a>
            )}
          </span>
        </li>
      ))}
    </ol>
  );
}
