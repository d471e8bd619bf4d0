// Shows the week's incidents, the events of the last hour, and the CPU and memory use of all nodes.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { get } from "../daemon/api";
import type { Happening, UsageSeries } from "../daemon/types";
import { ErrorText, FilterField } from "../parts/basics";
import { UsageChart, usePeriod } from "../parts/chart";
import { Events } from "../parts/events";
import { matches } from "../parts/format";
import { Incidents, useIncidents } from "../parts/incidents";
import { useLoaded } from "../parts/load";

export function Timeline(): JSX.Element {
  const { services, nodes, problems } = useCluster();
  const [wanted, setWanted] = useState("");
  const events = useLoaded(() => get<Happening[]>("/shoal/history"), [services, nodes, problems]);
  const incidents = useIncidents();
  const [day, menu] = usePeriod();
  const usage = useLoaded(() => get<Record<string, UsageSeries>>("/shoal/usage-history", { day }), [day]);
  const shown = (events.data ?? []).filter((event) => matches(wanted, event.Name, event.Text));
  return (
    <>
      <header class="head">
        <h1>Timeline</h1>
        <FilterField value={wanted} onChange={setWanted} label="Name or text" />
      </header>
      <ErrorText error={events.error || usage.error || incidents.error} />
      {menu}
      {usage.data !== undefined && Object.keys(usage.data).length > 0 && (
        <div class="charts">
          <UsageChart title="Total CPU usage" series={total(usage.data)} what="CPUs" />
          <UsageChart title="Total memory usage" series={total(usage.data)} what="MemoryBytes" />
        </div>
      )}
      {incidents.data && (
        <section>
          <h2>Incidents of the last week</h2>
          <Incidents incidents={incidents.data.filter((one) => matches(wanted, one.Name, one.Text))} />
        </section>
      )}
      <section>
        <h2>Events of the last hour</h2>
        {events.data !== undefined && <Events events={shown} showNames />}
      </section>
    </>
  );
}

/** Return the sum of the nodes' CPU and memory use. The newest value of each node can have another time. */
function total(nodes: Record<string, UsageSeries>): UsageSeries {
  const all = Object.values(nodes);
  const newest = all.reduce((a, b) => (a.End > b.End ? a : b));
  const end = new Date(newest.End).getTime();
  const sum = (what: "CPUs" | "MemoryBytes"): (number | null)[] =>
    newest[what].map((_, place) => {
      const known = all.flatMap((series) => {
        const behind = (end - new Date(series.End).getTime()) / 1000 / series.StepSeconds;
        // If a busy node has missed one measurement, the sum must not dip.
        return series[what][place + behind] ?? series[what][place + behind - 1] ?? [];
      });
      return known.length === 0 ? null : known.reduce((a, b) => a + b, 0);
    });
  return { ...newest, CPUs: sum("CPUs"), MemoryBytes: sum("MemoryBytes") };
}
