// Opens a shell in the container of a task, on any node. The shell ends when the user leaves the view.

import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { filters, get, post } from "../daemon/api";
import { openStream, type Stream } from "../daemon/streams";
import type { Task } from "../daemon/types";
import { Empty, ErrorText } from "../parts/basics";
import { slotOf } from "../parts/format";
import { messageOf, useLoaded } from "../parts/load";
import { stateOf, taskName } from "../parts/tasks";
import { hrefOf } from "../route";

// Start bash if the image has it, otherwise sh.
const START = ["sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi"];
// The tasks of a job have the desired state "complete" while they run.
const TO_RUN = ["running", "complete"];

/** `rest` is the id of the task. Without it, the view takes the first task that runs. */
export function Shell({ name, rest }: { name: string; rest: string | undefined }): JSX.Element {
  const { data, error } = useLoaded(
    () => get<Task[]>("/tasks", { filters: filters({ service: [name], "desired-state": TO_RUN }) }),
    [name],
  );
  const cluster = useCluster();
  const tasks = (data ?? []).filter((task) => stateOf(task, cluster) === "running");
  const [chosen, setChosen] = useState(rest);
  const task = chosen === undefined ? tasks[0] : tasks.find(({ ID }) => ID === chosen);
  return (
    <>
      <header class="head">
        <h1>
          <a href={hrefOf("services", name)}>{name}</a> shell
        </h1>
        {tasks.length > 1 && (
          <select
            aria-label="Task"
            value={task?.ID}
            onChange={(event) => setChosen(event.currentTarget.value)}
          >
            {tasks.map((each) => (
              <option key={each.ID} value={each.ID}>
                {taskName(each, cluster)}
              </option>
            ))}
          </select>
        )}
      </header>
      <ErrorText error={error} />
      {data !== undefined && task === undefined && <Empty>{chosen === undefined ? `No task of ${name} is running.` : "This task is not running."}</Empty>}
      {task !== undefined && <Screen key={task.ID} service={name} task={task} />}
    </>
  );
}

function Screen({ service, task }: { service: string; task: Task }): JSX.Element {
  const place = useRef<HTMLDivElement>(null);
  const [error, setError] = useState("");
  useEffect(() => {
    let isOpen = true;
    let end = (): void => {};
    async function begin(): Promise<void> {
      const { openTerminal } = await import("../parts/terminal");
      const slot = slotOf(task);
      const where = slot === undefined ? { node: task.NodeID } : { slot };
      const { Id: id } = await post<{ Id: string }>(
        `/services/${encodeURIComponent(service)}/exec`,
        { AttachStdin: true, AttachStdout: true, AttachStderr: true, Tty: true, Cmd: START },
        where,
      );
      if (!isOpen || place.current === null) return;
      let stream: Stream | undefined;
      const terminal = openTerminal(place.current, {
        onInput: (data) => stream?.write(data),
        onResize: (rows, columns) =>
          void post(`/shoal/exec/${id}/resize`, undefined, { h: rows, w: columns }).catch(() => {}),
      });
      stream = openStream(
        { path: `/shoal/exec/${id}/start`, terminal: true },
        {
          onData: (data) => {
            terminal.write(data);
            terminal.fitOnce();
          },
          onEnd: (reason) => setError(reason || "The shell has ended."),
        },
      );
      end = () => {
        stream?.close();
        terminal.close();
      };
    }
    begin().catch((problem: unknown) => isOpen && setError(messageOf(problem)));
    return () => {
      isOpen = false;
      end();
    };
  }, []);
  return (
    <>
      <ErrorText error={error} />
      <div ref={place} class="screen" />
    </>
  );
}
