// Draws the page: the navigation, and the view that the address names.

import { Component, render } from "preact";
import type { ComponentChildren, ComponentType, JSX } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import "./style.css";
import { followCluster, showWarnings, summarized, useCluster } from "./cluster";
import { currentToken, signIn } from "./daemon/session";
import type { Role } from "./daemon/types";
import { Empty, ErrorText } from "./parts/basics";
import { Dialog } from "./parts/change";
import { sortingRules } from "./parts/format";
import { messageOf } from "./parts/load";
import { Jump } from "./parts/jump";
import { drawOnlyPlainText, plain } from "./parts/plain_text";
import { rightsOf, stacksText } from "./rights";
import { hrefOf, usePlace } from "./route";
import { Audit } from "./views/audit";
import { ContainerLogs, Containers } from "./views/containers";
import { Files } from "./views/files";
import { LogChoice, Logs, StackLogs } from "./views/logs";
import { Node, Nodes } from "./views/nodes";
import { Overview } from "./views/overview";
import { Problems } from "./views/problems";
import { Resources } from "./views/resources";
import { Routes } from "./views/routes";
import { Service } from "./views/service";
import { Services } from "./views/services";
import { Shell } from "./views/shell";
import { Stack, Stacks } from "./views/stacks";
import { Task } from "./views/task";
import { Timeline } from "./views/timeline";
import { Volumes } from "./views/volumes";

interface View {
  title: string;
  List: ComponentType;
  /** Draws the view of one object, such as #/services/web. Some views have none. */
  One?: ComponentType<{ name: string; rest: string | undefined }>;
  isHidden?: boolean;
  /** The least role, if it is more than view. */
  role?: Role;
}

const VIEWS: Record<string, View> = {
  overview: { title: "Overview", List: Overview },
  problems: { title: "Problems", List: Problems },
  services: { title: "Services", List: Services, One: Service },
  stacks: { title: "Stacks", List: Stacks, One: Stack },
  routes: { title: "Routes", List: Routes },
  nodes: { title: "Nodes", List: Nodes, One: Node },
  containers: { title: "Containers", List: Containers, One: ContainerLogs },
  volumes: { title: "Volumes", List: Volumes },
  logs: { title: "Logs", List: LogChoice, One: Logs },
  timeline: { title: "Timeline", List: Timeline },
  audit: { title: "Audit log", List: () => <Audit name="" />, One: Audit },
  files: { title: "Secrets and configs", List: Files },
  resources: { title: "Networks and images", List: Resources },
  tasks: { title: "Task", List: Services, One: Task, isHidden: true },
  "stack-logs": { title: "Logs", List: LogChoice, One: StackLogs, isHidden: true },
  shell: { title: "Shell", List: Services, One: Shell, isHidden: true, role: "deploy" },
};

/** If a view fails, shows the error instead. The navigation still works. */
class Guarded extends Component<{ children: ComponentChildren }, { error: string }> {
  override state = { error: "" };

  static override getDerivedStateFromError(error: unknown): { error: string } {
    return { error: messageOf(error) };
  }

  render(): ComponentChildren {
    if (this.state.error === "") return this.props.children;
    return <ErrorText error={`This view cannot be shown: ${this.state.error}`} />;
  }
}

function Page(): JSX.Element {
  const [name = "overview", object, rest] = usePlace();
  const { lost, refused, warnings, caller, isLoaded, problems: entries, connection } = useCluster();
  const problems = summarized(entries);
  const severity = problems.some((problem) => problem.Severity === "error") ? "" : "mild";
  const rights = rightsOf(caller);
  const isOpen = ({ role }: View): boolean => role === undefined || rights.may(role);
  const [isJumping, setJumping] = useState(false);
  useLayoutEffect(() => {
    const listen = (event: KeyboardEvent): void => {
      if ((event.ctrlKey || event.metaKey) && event.key === "k") {
        event.preventDefault();
        setJumping(true);
      }
    };
    addEventListener("keydown", listen);
    return () => removeEventListener("keydown", listen);
  }, []);
  const view = VIEWS[name] ?? VIEWS["overview"]!;
  useEffect(() => {
    document.title = plain(`${object ?? view.title} – Shoal`);
    scrollTo(0, 0);
  }, [name, object]);
  if (refused !== "") return <NoAccess error={refused} />;
  return (
    <>
      <nav>
        <a class="brand" href={hrefOf()}>
          Shoal
          {connection !== undefined && <small>via {connection.node}</small>}
        </a>
        {Object.entries(VIEWS).map(
          ([id, each]) =>
            each.isHidden !== true &&
            isOpen(each) && (
              <a key={id} href={hrefOf(id)} aria-current={view === each ? "page" : undefined}>
                {each.title}
                {id === "problems" && problems.length > 0 && <b class={`count ${severity}`}>{problems.length}</b>}
              </a>
            ),
        )}
        <button type="button" class="jump" onClick={() => setJumping(true)}>
          Search <kbd>Ctrl K</kbd>
        </button>
        {caller !== undefined && caller.Name !== "" && (
          <p class="caller">
            <b>{caller.Name}</b>{" "}
            <small>
              role {caller.Role}
              {!rights.may("admin") && `, ${stacksText(rights)}`}
            </small>
          </p>
        )}
      </nav>
      <main>
        {lost !== "" && (
          <p class="error-text" role="alert">
            Out of date: {lost}. Reconnecting …
          </p>
        )}
        {caller === undefined || (!isLoaded && lost === "") ? (
          <p class="empty">Loading …</p>
        ) : !isOpen(view) ? (
          <Empty>
            This page needs the role {view.role}. {caller.Name} has the role {caller.Role}.
          </Empty>
        ) : (
          <Guarded key={`${name}/${object}/${rest}`}>
            {object !== undefined && view.One !== undefined ? (
              <view.One name={object} rest={rest} />
            ) : (
              <view.List />
            )}
          </Guarded>
        )}
      </main>
      {isJumping && <Jump onClose={() => setJumping(false)} />}
      {warnings.length > 0 && (
        <Dialog title="Warning" onClose={() => showWarnings([])}>
          {warnings.map((text) => (
            <p key={text}>{text}</p>
          ))}
          <div class="buttons">
            <button type="button" onClick={() => showWarnings([])}>
              Close
            </button>
          </div>
        </Dialog>
      )}
    </>
  );
}

function NoAccess({ error }: { error: string }): JSX.Element {
  return (
    <main class="no-access">
      <h1>Not signed in</h1>
      <p>{error}</p>
      <p>
        Run <code>shoal console</code> and open the link that it prints.
      </p>
    </main>
  );
}

async function start(): Promise<void> {
  drawOnlyPlainText();
  let error = "";
  try {
    await signIn();
  } catch (problem) {
    error = messageOf(problem);
  }
  if (error === "" && currentToken() !== "") {
    followCluster();
    render(<Page />, document.body);
    sortingRules(); // while the daemon prepares its answer
  } else {
    render(<NoAccess error={error} />, document.body);
  }
}

void start();
