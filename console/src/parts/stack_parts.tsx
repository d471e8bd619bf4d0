// Lists what a deployment does to the objects of a stack.

import type { JSX } from "preact";
import type { StackPart } from "../daemon/types";

export const changedOf = (parts: readonly StackPart[] | undefined): StackPart[] =>
  (parts ?? []).filter((part) => part.Action !== "keep");

export function StackParts({ parts }: { parts: readonly StackPart[] | undefined }): JSX.Element | null {
  const changed = changedOf(parts);
  if (changed.length === 0) return null;
  return (
    <ul class="plan">
      {changed.map((part) => (
        <li key={`${part.Kind} ${part.Name}`}>
          <b>{part.Action}</b> {part.Kind} {part.Title || part.Name}
          {(part.Keys ?? part.Changed)?.map((text) => (
            <small key={text} class="below long">
              <bdi>{text}</bdi>
            </small>
          ))}
        </li>
      ))}
    </ul>
  );
}
