// Shows the CPU or memory use of the last hour.

import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { UsageSeries } from "../daemon/types";
import { ErrorText } from "./basics";
import { bytes, cpus } from "./format";
import { messageOf } from "./load";
import type { Figure } from "./plot";

interface Props {
  title: string;
  series: UsageSeries;
  what: Figure;
}

/** Draws the CPU or memory values of `series` over time. */
export function UsageChart({ title, series, what }: Props): JSX.Element {
  const place = useRef<HTMLDivElement>(null);
  const [error, setError] = useState("");
  useEffect(() => {
    let isShown = true;
    let remove = (): void => {};
    async function draw(): Promise<void> {
      const { drawUsage } = await import("./plot");
      if (isShown && place.current !== null) remove = drawUsage(place.current, series, what, what === "CPUs" ? cpus : bytes);
    }
    draw().catch((problem: unknown) => isShown && setError(messageOf(problem)));
    return () => {
      isShown = false;
      remove();
    };
  }, [series, what]);
  return (
    <figure class="chart">
      <figcaption>{title}</figcaption>
      <ErrorText error={error} />
      <div ref={place} />
    </figure>
  );
}
