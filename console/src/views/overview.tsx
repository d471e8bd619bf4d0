// The first view: nodes with their tasks, stacks with their health, updates, problems and last events.

import type { ComponentChildren, JSX } from "preact";
import { byName, stacksOf, summarized, useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { Happening } from "../daemon/types";
import { BackupNote } from "../parts/backups";
import { Empty, ErrorText, State } from "../parts/basics";
import { Events } from "../parts/events";
import { compare, counted, shortImage } from "../parts/format";
import { Incidents, useIncidents } from "../parts/incidents";
import { useLoaded, useTicks } from "../parts/load";
import { NodeCards } from "../parts/node_cards";
import { Command } from "../parts/remedy";
import { isUpdating, TaskCount } from "../parts/service_state";
import { StackHealth, troubleOf } from "../parts/stack_health";
import { useRights } from "../rights";
import { hrefOf } from "../route";
import { placeOf } from "./problems";

// The view is for a glance, so it shows only the first of each list, and links to the rest.
const NODES = 12;
const ROWS = 6;
const EVENTS_MS = 5000;

export function Overview(): JSX.Element {
  const cluster = useCluster();
  const { may } = useRights();
  const { connection } = cluster;
  const problems = summarized(cluster.problems);
  const services = [...cluster.services.values()];
  const nodes = byName(cluster.nodes.values()).sort((a, b) => Number(a.State === "ready") - Number(b.State === "ready"));
  const ready = nodes.filter((node) => node.State === "ready").length;
  const running = services.reduce((sum, row) => sum + row.Running, 0);
  const updating = byName(services.filter(isUpdating));
  const stacks = [...stacksOf(cluster)]
    .map(([name, rows]) => ({ name, rows, trouble: troubleOf(name, rows, cluster) }))
    .sort((a, b) => b.trouble - a.trouble || compare(a.name, b.name));
  const incidents = useIncidents().data ?? [];
  const events = useLoaded(() => get<Happening[]>("/shoal/history"), [useTicks(EVENTS_MS)]);
  return (
    <>
      <header class="head">
        <h1>
          Cluster {connection?.cluster}
          {problems.length === 0 ? (
            !cluster.isTryingRoutes && cluster.lost === "" && <State name="healthy">healthy</State>
          ) : (
            <State name={problems[0]!.Severity}>{counted(problems.length, "problem")}</State>
          )}
        </h1>
      </header>
      <div class="tiles">
        <Tile view="nodes" figure={`${ready}/${nodes.length}`} name="nodes ready" isBad={ready < nodes.length} />
        <Tile view="stacks" figure={stacks.length} name={stacks.length === 1 ? "stack" : "stacks"} />
        <Tile view="services" figure={services.length} name={services.length === 1 ? "service" : "services"} />
        <Tile view="services" figure={running} name={running === 1 ? "task running" : "tasks running"} />
      </div>
      <BackupNote />
      {problems.length > 0 && (
        <Part title="Problems" view="problems" more="Causes and remedies">
          <ul class="rows">
            {problems.slice(0, ROWS).map((problem) => (
              <li key={`${problem.ID}${problem.Text}`}>
                <span>
                  <a href={placeOf(problem)}>{problem.Name}</a> <bdi>{problem.Text}</bdi>
                  <small class="below">
                    <bdi>{problem.Effects?.[0] ?? problem.Reasons[0] ?? (problem.Kind === "stack" && problem.Remedy)}</bdi>
                  </small>
                </span>
                <State name={problem.Severity} />
              </li>
            ))}
          </ul>
        </Part>
      )}
      {updating.length > 0 && (
        <Part title="Running updates" view="services" more="All services">
          <ul class="rows">
            {updating.slice(0, ROWS).map((row) => (
              <li key={row.ID}>
                <span>
                  <a href={hrefOf("services", row.Name)}>{row.Name}</a>{" "}
                  {row.Update === "updating" ? "is updating" : "is rolling back"} <small>{shortImage(row.Image)}</small>
                </span>
                <TaskCount row={row} />
              </li>
            ))}
          </ul>
        </Part>
      )}
      <Part title="Nodes" view="nodes" more="All nodes">
        <NodeCards nodes={nodes.slice(0, NODES)} />
      </Part>
      {incidents.length > 0 && (
        <Part title={`${counted(incidents.length, "incident")} in the last week`} view="timeline" more="All incidents">
          <Incidents incidents={incidents.slice(-ROWS)} />
        </Part>
      )}
      <div class="halves">
        <Part title="Stacks" view="stacks" more="All stacks">
          {stacks.length === 0 ? (
            <Empty>
              There are no stacks yet.{" "}
              {may("deploy") && (
                <>
                  <a href={hrefOf("stacks")}>Write one</a>, or run: <Command text="shoal stack deploy -f compose.yaml NAME" />
                </>
              )}
            </Empty>
          ) : (
            <ul class="rows">
              {stacks.slice(0, ROWS).map(({ name, rows }) => (
                <li key={name}>
                  <span>
                    <a href={hrefOf("stacks", name)}>{name}</a> <small>{counted(rows.length, "service")}</small>
                  </span>
                  <StackHealth name={name} rows={rows} />
                </li>
              ))}
            </ul>
          )}
        </Part>
        <Part title="Recent events" view="timeline" more="Timeline">
          <ErrorText error={events.error} />
          {events.data !== undefined && <Events events={events.data.slice(-ROWS)} showNames />}
        </Part>
      </div>
    </>
  );
}

function Tile(props: { view: string; figure: string | number; name: string; isBad?: boolean }): JSX.Element {
  return (
    <a class={props.isBad === true ? "panel down" : "panel"} href={hrefOf(props.view)}>
      <b>{props.figure}</b> <small>{props.name}</small>
    </a>
  );
}

function Part(props: { title: string; view: string; more: string; children: ComponentChildren }): JSX.Element {
  return (
    <section class="part">
      <header>
        <h2>{props.title}</h2>
        <a href={hrefOf(props.view)}>{props.more}</a>
      </header>
      {props.children}
    </section>
  );
}
