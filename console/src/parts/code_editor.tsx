// An editor for YAML, with line numbers and colours.

import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { ErrorText } from "./basics";
import { messageOf } from "./load";

export function CodeEditor(props: { label: string; initial: string; onChange(text: string): void }): JSX.Element {
  const place = useRef<HTMLDivElement>(null);
  const [error, setError] = useState("");
  useEffect(() => {
    let isShown = true;
    let remove = (): void => {};
    async function open(): Promise<void> {
      const { openEditor } = await import("./codemirror");
      if (isShown && place.current !== null) remove = openEditor(place.current, props.label, props.initial, props.onChange);
    }
    open().catch((problem: unknown) => isShown && setError(messageOf(problem)));
    return () => {
      isShown = false;
      remove();
    };
  }, []);
  return (
    <>
      <ErrorText error={error} />
      <div ref={place} class="source" />
    </>
  );
}
