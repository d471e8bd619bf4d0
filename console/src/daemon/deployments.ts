// Reads the deployments of a stack, and rolls it back.

import { ApiError, get, post } from "./api";
import { followObjects } from "./streams";
import type { Deployment, History } from "./types";

const pathOf = (stack: string): string => `/shoal/stacks/${encodeURIComponent(stack)}`;

/** Return the deployments of a stack, with the progress of the one that runs. */
export async function loadHistory(stack: string): Promise<History> {
  let found: Partial<History> = {};
  try {
    found = await get<Partial<History>>(`${pathOf(stack)}/deployments`);
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 404)) throw error; // the stack is outside of the role
  }
  return {
    Deployments: found.Deployments ?? [],
    Changes: found.Changes ?? [],
    RollbackTo: found.RollbackTo ?? 0,
  };
}

/**
 * Follow the progress of a deployment. Call the result to stop, also once it has ended.
 * A leader of 0.5.0 answers only once, and is asked again like after a lost connection.
 */
export const followDeployment = (stack: string, number: number, onChange: (deployment: Deployment) => void) =>
  followObjects(`${pathOf(stack)}/deployments/${number}?follow=1`, onChange, () => {});

export interface Rollback {
  To: number;
  /** The last deployment that the user has seen. The daemon refuses the rollback if there is a later one. */
  After: number;
  /** Makes a repetition harmless. */
  RequestID: string;
  /** The IDs of the plan's losses. Leaders of 0.5.0 list none, and refuse this field. */
  AcceptedLosses?: string[];
}

export const rollBack = <T>(stack: string, rollback: Rollback, dryRun?: boolean): Promise<T> =>
  post<T>(`${pathOf(stack)}/rollback`, rollback, { dryRun });
