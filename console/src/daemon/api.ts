// Calls the daemon's API: Docker's, and Shoal's own paths, which begin with /shoal.

import { currentToken } from "./session";

export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

type Query = Record<string, string | number | boolean | undefined>;

/** Return `path` with `query`. Undefined values are left out. */
export function url(path: string, query: Query = {}): string {
  const values = Object.entries(query).flatMap(([name, value]) =>
    value === undefined ? [] : [[name, String(value)] as [string, string]],
  );
  return values.length > 0 ? `${path}?${new URLSearchParams(values)}` : path;
}

/** Encode the filters of a list for the API. */
export const filters = (by: Record<string, string[]>): string => JSON.stringify(by);

async function request(method: string, path: string, body?: unknown): Promise<Response> {
  const headers: Record<string, string> = { "X-Shoal-Token": currentToken() };
  const init: RequestInit = { method, headers };
  if (body !== undefined) {
    headers["Content-Type"] = "application/json";
    init.body = JSON.stringify(body);
  }
  let answer: Response;
  try {
    answer = await fetch(path, init);
  } catch {
    throw new ApiError(0, "`shoal console` has ended; start it again and open its new link");
  }
  if (answer.ok) return answer;
  const text = await answer.text();
  let message = text;
  try {
    message = (JSON.parse(text) as { message: string }).message;
  } catch {
    // The answer is plain text.
  }
  throw new ApiError(answer.status, message || `the daemon answered ${answer.status}`);
}

async function json<T>(answer: Response): Promise<T> {
  const text = await answer.text();
  return (text === "" ? undefined : JSON.parse(text)) as T;
}

export const get = async <T>(path: string, query?: Query): Promise<T> =>
  json<T>(await request("GET", `/api${url(path, query)}`));

export const post = async <T>(path: string, body?: unknown, query?: Query): Promise<T> =>
  json<T>(await request("POST", `/api${url(path, query)}`, body));

export const remove = async <T>(path: string, query?: Query): Promise<T> =>
  json<T>(await request("DELETE", `/api${url(path, query)}`));

/** Post a request that answers with a line for each step, and wait for the last one. */
export async function postAndWait(path: string, query?: Query): Promise<void> {
  const text = await (await request("POST", `/api${url(path, query)}`)).text();
  const last = JSON.parse(text.trim().split("\n").at(-1) || "{}") as { Error?: string; IsDone?: boolean };
  if (last.Error || !last.IsDone) throw new ApiError(0, last.Error || "the connection to the leader was lost; try again");
}

/** Like `get`, but return null if the daemon or the leader has a release without `path`. */
export const getIfKnown = <T>(path: string): Promise<T | null> =>
  get<T>(path).catch((error: unknown) => {
    if (error instanceof ApiError && (error.status === 404 || error.status === 409)) return null;
    throw error;
  });

interface StackFile {
  source: string;
  dryRun?: boolean;
  message?: string;
  /** `After` of the plan. The daemon refuses the deployment if there is a later one. */
  after?: number | undefined;
  /** The IDs of the plan's losses. */
  acceptedLosses?: string[];
}

/** Deploy a compose file, or plan it with `dryRun`. The server of the console reads it like `shoal stack`. */
export const deployStack = async <T>(name: string, file: StackFile): Promise<T> =>
  json<T>(await request("POST", `/stack/${encodeURIComponent(name)}`, file));
