// Shows who has done what, and who was refused (docs/operations/audit.md).

import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { get } from "../daemon/api";
import type { AuditRecord } from "../daemon/types";
import { Empty, ErrorText, State } from "../parts/basics";
import { compare, localTime } from "../parts/format";
import { useLoaded } from "../parts/load";
import { stacksText, useRights } from "../rights";

const LIMITS = [100, 1000, 10_000]; // the last is the most that the daemon sends
// Parameter of the API -> field of a record, and its label
const FIELDS = {
  who: ["Who", "Who"],
  action: ["Action", "Action"],
  kind: ["Kind", "Kind"],
  object: ["Name", "Object"],
  stack: ["Stack", "Stack"],
} as const;
const VIA: Record<string, string> = { access: "certificate", certificate: "certificate of tlscacert", user: "Unix user" };

/** `name` is the object whose records are shown at first; "": all. */
export function Audit({ name }: { name: string }): JSX.Element {
  const rights = useRights();
  const [wanted, setWanted] = useState<Record<string, string>>({ object: name });
  const [step, setStep] = useState(0);
  // Not repeated by a timer, because the leader reads the whole log for a search with few matches.
  const { data, error } = useLoaded(async () => {
    const { seconds, ...query } = wanted;
    const since = seconds ? Math.floor(Date.now() / 1000) - Number(seconds) : undefined;
    return (await get<AuditRecord[]>("/shoal/audit", { ...query, since, limit: LIMITS[step] })).reverse();
  }, [wanted, step]);
  // The filters take whole names, so they suggest those of all records so far.
  const seen = useRef(new Map<string, Set<string>>()).current;
  for (const [key, [field]] of Object.entries(FIELDS))
    seen.set(key, new Set([...(seen.get(key) ?? []), ...(data ?? []).map((record) => record[field]).filter(Boolean)]));

  function search(event: Event & { currentTarget: HTMLFormElement }): void {
    event.preventDefault();
    setWanted(Object.fromEntries([...new FormData(event.currentTarget)].map(([key, value]) => [key, String(value).trim()])));
  }

  return (
    <>
      <h1>Audit log</h1>
      <p class="summary">
        {!rights.may("admin") && <span>Only records about {stacksText(rights)}.</span>}
        <span>Newest first, time zone {Intl.DateTimeFormat().resolvedOptions().timeZone}.</span>
      </p>
      <form class="filters" onChange={search} onSubmit={search}>
        {Object.entries(FIELDS).map(([key, [, label]]) => (
          <div key={key}>
            <label>
              {label}
              <input name={key} list={`seen-${key}`} autocomplete="off" defaultValue={key === "object" ? name : ""} />
            </label>
            <datalist id={`seen-${key}`}>
              {[...seen.get(key)!].sort(compare).map((value) => (
                <option key={value} value={value} />
              ))}
            </datalist>
          </div>
        ))}
        <label>
          Result
          <select name="refused">
            <option value="">Any</option>
            <option value="true">Refused</option>
            <option value="false">Not refused</option>
          </select>
        </label>
        <label>
          Time
          <select name="seconds">
            <option value="">Any</option>
            <option value="3600">Last hour</option>
            <option value="86400">Last day</option>
            <option value="604800">Last week</option>
          </select>
        </label>
        <button>Refresh</button>
      </form>
      <ErrorText error={error} />
      {data?.length === 0 && (
        <Empty>{Object.values(wanted).some(Boolean) ? "No records match. Filters match exact names." : "There are no records yet."}</Empty>
      )}
      {data !== undefined && data.length > 0 && (
        <ol class="events audit" aria-label="Records">
          {data.map((record) => (
            <Entry record={record} />
          ))}
        </ol>
      )}
      {data?.length === LIMITS[step] &&
        (step + 1 < LIMITS.length ? (
          <button type="button" onClick={() => setStep(step + 1)}>
            Show older records
          </button>
        ) : (
          <Empty>
            For older records, use the filters, or <code>shoal audit --until</code>.
          </Empty>
        ))}
    </>
  );
}

function Entry({ record }: { record: AuditRecord }): JSX.Element {
  const about = [
    record.Stack && record.Kind !== "stack" && `in stack ${record.Stack}`,
    record.Node && `on ${record.Node}`,
    record.Count > 1 && `${record.Count} times`,
  ];
  return (
    <li class={record.Refused ? "refused" : undefined}>
      <time dateTime={record.Time}>{localTime(record.Time).slice(0, 19).replace("T", " ")}</time>
      <span>
        <bdi>{record.Who}</bdi> <small class="below">{VIA[record.Via] ?? record.Via}</small>
      </span>
      <span>
        {record.Refused && <State name="rejected">refused</State>} <b>{record.Action}</b> {record.Kind} <bdi>{record.Name}</bdi>{" "}
        <small>{about.filter(Boolean).join(", ")}</small>
        {record.Error !== "" && <bdi class="task-error">{record.Error}</bdi>}
        {record.Changes.map((change) => (
          <code class="value">{change}</code>
        ))}
      </span>
    </li>
  );
}
