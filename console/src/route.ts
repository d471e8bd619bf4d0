// Reads and sets the part of the page's address that names the view: #/services/web/logs.

import { useLayoutEffect, useState } from "preact/hooks";

/** Return the parts of the address after "#/". The first one names the view. */
export const currentPlace = (): string[] =>
  location.hash.replace(/^#\/?/, "").split("/").filter(Boolean).map(decodeURIComponent);

export const hrefOf = (...place: string[]): string =>
  `#/${place.map(encodeURIComponent).join("/")}`;

export function goTo(...place: string[]): void {
  location.hash = hrefOf(...place);
}

export function usePlace(): string[] {
  const [place, setPlace] = useState(currentPlace);
  // useEffect runs after the next frame, and would miss a change until then.
  useLayoutEffect(() => {
    const follow = (): void => setPlace(currentPlace());
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, []);
  return place;
}
