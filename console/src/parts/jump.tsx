// Finds services, nodes and other objects by a part of their name, image, address or port.

import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { useCluster } from "../cluster";
import { goTo } from "../route";
import { Dialog } from "./change";
import { matches, shortImage } from "./format";

const SHOWN = 12;

interface Target {
  kind: string;
  name: string;
  about: string;
  place: string[];
}

export function Jump({ onClose }: { onClose(): void }): JSX.Element {
  const { isLoaded, services, nodes } = useCluster();
  const [wanted, setWanted] = useState("");
  const [chosen, setChosen] = useState(0);
  const stacks = new Set([...services.values()].map((row) => row.Stack).filter(Boolean));
  const targets: Target[] = [
    ...[...services.values()].map((row) => ({
      kind: "service",
      name: row.Name,
      about: `${shortImage(row.Image)} ${row.Ports.join(" ")} ${row.ID}`,
      place: ["services", row.Name],
    })),
    ...[...nodes.values()].map((row) => ({
      kind: "node",
      name: row.Name,
      about: `${row.Address} ${row.ID}`,
      place: ["nodes", row.Name],
    })),
    ...[...stacks].map((name) => ({ kind: "stack", name, about: "", place: ["stacks", name] })),
    ...[...services.values()].map((row) => ({
      kind: "logs of",
      name: row.Name,
      about: "",
      place: ["logs", row.Name],
    })),
  ];
  const search = (text: string): Target[] =>
    targets
      .filter((target) => matches(text, target.kind, target.name, target.about))
      .sort((a, b) => Number(b.name.startsWith(text)) - Number(a.name.startsWith(text)))
      .slice(0, SHOWN);
  const found = search(wanted);

  function go(target: Target | undefined): void {
    if (target === undefined) return;
    goTo(...target.place);
    onClose();
  }

  function onKey(event: KeyboardEvent, typed: string): void {
    // If the user types fast, `found` may still be the result for an earlier text.
    if (event.key === "Enter") go(search(typed)[chosen]);
    else if (event.key === "ArrowDown") setChosen(Math.min(chosen + 1, found.length - 1));
    else if (event.key === "ArrowUp") setChosen(Math.max(chosen - 1, 0));
    else return;
    event.preventDefault();
  }

  return (
    <Dialog title="Go to" onClose={onClose}>
      <input
        type="search"
        autofocus
        aria-label="Name, id, image, address or port"
        placeholder="Name, id, image, address or port"
        value={wanted}
        onKeyDown={(event) => onKey(event, event.currentTarget.value)}
        onInput={(event) => {
          setWanted(event.currentTarget.value);
          setChosen(0);
        }}
      />
      <ul class="found">
        {found.map((target, place) => (
          <li key={target.place.join("/")}>
            <button
              type="button"
              class={place === chosen ? "chosen" : ""}
              onClick={() => go(target)}
            >
              <small>{target.kind}</small> {target.name} <small>{target.about}</small>
            </button>
          </li>
        ))}
        {found.length === 0 && (
          <li class="empty">{isLoaded ? "No matches." : "Loading …"}</li>
        )}
      </ul>
    </Dialog>
  );
}
