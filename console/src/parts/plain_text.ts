// Keeps control characters out of the page. Labels, errors and logs come from users and containers, and
// one right-to-left override in them would reverse the console's own words.

import { Fragment, options } from "preact";

// Escape sequences of terminals, control characters except tab and newline, and marks of text direction.
const CONTROL =
  /\u001b\[[0-9;?]*[A-Za-z]|\u001b\][^\u0007\u001b\n]*(?:\u0007|\u001b\\)|[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

export const plain = (text: string): string => text.replace(CONTROL, "");

const plainChildren = (children: unknown): unknown =>
  typeof children === "string" ? plain(children) : Array.isArray(children) ? children.map(plainChildren) : children;

/** Make all text that the page draws plain, so that no view can forget it. The data stays as it is. */
export function drawOnlyPlainText(): void {
  const next = options.vnode;
  options.vnode = (node) => {
    const props = node.props as { children?: unknown };
    if ((typeof node.type === "string" || node.type === Fragment) && props.children !== undefined)
      props.children = plainChildren(props.children);
    next?.(node);
  };
}
