// Says what the user's role allows, so that the page offers nothing else. The daemon enforces it:
// `node/api/access/required_roles.py` has the least role of each route.

import { useCluster } from "./cluster";
import type { Caller, Role } from "./daemon/types";

const ROLES: Role[] = ["discover", "view", "deploy", "admin"]; // each includes the ones before it
const ALL_STACKS = "*";
const STACK_LABEL = "com.docker.stack.namespace";
/** The stack of objects that belong to none, such as those that no compose file has created. */
export const NO_STACK = "";

export interface Rights {
  /** Whether the user has at least `role`; with `stack`, for that stack. */
  may(role: Role, stack?: string): boolean;
  /** The only stacks that the user sees; undefined: all of them, and objects outside of stacks. */
  stacks: string[] | undefined;
}

export function rightsOf(caller: Caller | undefined): Rights {
  if (caller === undefined) return { may: () => false, stacks: [] };
  const stacks = caller.Stacks.includes(ALL_STACKS) ? undefined : caller.Stacks;
  const holdsFor = (stack?: string): boolean => stack === undefined || stacks === undefined || stacks.includes(stack);
  return { may: (role, stack) => ROLES.indexOf(caller.Role) >= ROLES.indexOf(role) && holdsFor(stack), stacks };
}

export const useRights = (): Rights => rightsOf(useCluster().caller);

export const stackOf = (labels: Record<string, string> | null | undefined): string => labels?.[STACK_LABEL] ?? NO_STACK;

/** Return "stack shop", "stacks blog, shop" or "all stacks". */
export const stacksText = ({ stacks }: Rights): string =>
  stacks === undefined ? "all stacks" : `stack${stacks.length === 1 ? "" : "s"} ${stacks.join(", ")}`;
