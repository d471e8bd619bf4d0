// Turns a service's spec into lines that people can read and compare. Unknown fields are shown, too.

import { bytes, withoutSharedHost } from "./format";

export interface SpecLine {
  /** The part of the spec, such as Container. */
  group: string;
  field: string;
  text: string;
}

/** Maps ids, such as those of networks, to names. */
export type Names = ReadonlyMap<string, string>;

const NANOSECONDS = /(^|\.)(Delay|Monitor|Window|Interval|Timeout|StartPeriod|StartInterval|StopGracePeriod)$/;
const OF_USERS = /(^|\.)(Labels|Options|DriverOpts|Sysctls)$/; // their keys are the user's, not fields
const ORDERED = new Set(["Command", "Args", "Healthcheck.Test"]);

const isObject = (value: unknown): value is Record<string, unknown> =>
  typeof value === "object" && value !== null && !Array.isArray(value);

function textOf(field: string, value: unknown, names: Names): string {
  if (typeof value === "number") {
    if (NANOSECONDS.test(field)) return `${value / 1e9} s`;
    if (field.endsWith("NanoCPUs")) return `${value / 1e9} CPUs`;
    if (field.endsWith("Bytes")) return `${bytes(value)} (${value})`;
    if (field.endsWith("File.Mode")) return `0${value.toString(8)}`;
  }
  if (typeof value !== "string") return JSON.stringify(value);
  if (field === "Image") return withoutSharedHost(value);
  return field.endsWith("Target") ? (names.get(value) ?? value) : value;
}

/** Return the fields below `value` with their texts. Each item of a list has a line of its own. */
function flat(value: unknown, field: string, names: Names): [field: string, text: string][] {
  if (value === null || value === undefined) return [];
  if (Array.isArray(value)) {
    if (ORDERED.has(field)) return [[field, JSON.stringify(value)]];
    const inOneLine = (item: unknown): string =>
      flat(item, "", names)
        .map(([name, text]) => (name === "" ? text : `${name}=${text}`))
        .join(", ");
    return value.map((item) => [field, inOneLine(item)]);
  }
  if (!isObject(value)) return [[field, textOf(field, value, names)]];
  const entries = Object.entries(value);
  if (OF_USERS.test(field)) return entries.map(([key, text]) => [field, `${key}=${textOf("", text, names)}`]);
  if (entries.length === 0 && field.startsWith("Mode.")) return [["Mode", field.slice("Mode.".length)]];
  return entries.flatMap(([key, inner]) => flat(inner, field === "" ? key : `${field}.${key}`, names));
}

export function specLines(spec: unknown, names: Names): SpecLine[] {
  const { TaskTemplate, UpdateConfig, RollbackConfig, ...service } = isObject(spec) ? spec : ({} as Record<string, unknown>);
  const { ContainerSpec, ...tasks } = isObject(TaskTemplate) ? TaskTemplate : ({} as Record<string, unknown>);
  const groups = { Service: service, Container: ContainerSpec, Tasks: tasks, Update: UpdateConfig, Rollback: RollbackConfig };
  return Object.entries(groups).flatMap(([group, value]) =>
    flat(value, "", names).map(([field, text]) => ({ group, field: field.replaceAll(".", " "), text })),
  );
}

/** Return a line without what may be a password: the value of a variable, or the arguments of a command. */
export function masked(name: string, text: string): string {
  if (name === "Container Env") return text.replace(/=.+/s, "=••••");
  return /^Container (Command|Args|Healthcheck Test)$/.test(name) ? text.replace(/[ ,=].+/s, " ••••]") : text;
}

export interface Difference {
  name: string;
  removed: string[];
  added: string[];
}

/** Return the fields whose lines differ. If only their order differs, all their lines are returned. */
export function differences(before: SpecLine[], after: SpecLine[]): Difference[] {
  const fields = new Map<string, [string[], string[]]>();
  for (const side of [0, 1] as const) {
    for (const { group, field, text } of side === 0 ? before : after) {
      const name = `${group} ${field}`;
      if (!fields.has(name)) fields.set(name, [[], []]);
      fields.get(name)![side].push(text);
    }
  }
  return [...fields].flatMap(([name, [old, now]]) => {
    if (JSON.stringify(old) === JSON.stringify(now)) return [];
    const [removed, added] = [old.filter((text) => !now.includes(text)), now.filter((text) => !old.includes(text))];
    return [removed.length + added.length > 0 ? { name, removed, added } : { name, removed: old, added: now }];
  });
}
