// Loads the data of a view, and loads it again after changes.

import { useEffect, useRef, useState } from "preact/hooks";
import { ApiError } from "../daemon/api";

export interface Loaded<T> {
  data: T | undefined;
  error: string;
  reload(): void;
}

export const messageOf = (error: unknown): string =>
  error instanceof ApiError || error instanceof Error ? error.message : String(error);

/** Return a number that grows every `ms` milliseconds while the tab is visible. */
export function useTicks(ms: number): number {
  const [tick, setTick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setTick((count) => count + 1), ms);
    return () => clearInterval(timer);
  }, []);
  return tick;
}

/**
 * Call `load` at first, and again whenever a value in `when` changes. Until the answer arrives, the old
 * data stays. There is only one request at a time. Changes during a request lead to one more.
 */
export function useLoaded<T>(load: () => Promise<T>, when: readonly unknown[]): Loaded<T> {
  const [count, setCount] = useState(0);
  const [state, setState] = useState<{ data?: T; error: string }>({ error: "" });
  const newest = useRef(load);
  newest.current = load;
  const work = useRef({ isBusy: false, isStale: false, isGone: false });
  useEffect(() => {
    const own = work.current;
    own.isStale = true;
    const run = async (): Promise<void> => {
      own.isBusy = true;
      while (own.isStale && !own.isGone) {
        own.isStale = false;
        try {
          const data = await newest.current();
          if (!own.isGone) setState({ data, error: "" });
        } catch (error) {
          if (!own.isGone) setState((before) => ({ ...before, error: messageOf(error) }));
        }
      }
      own.isBusy = false;
    };
    if (!own.isBusy) void run();
  }, [...when, count]);
  useEffect(() => {
    work.current.isGone = false;
    return () => {
      work.current.isGone = true;
    };
  }, []);
  return { data: state.data, error: state.error, reload: () => setCount((n) => n + 1) };
}
