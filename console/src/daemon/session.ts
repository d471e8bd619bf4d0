// Gets access to the server that `shoal console` runs on this machine. It forwards requests to the daemon.

const PLACE = "shoal.token";

// The token is stored for other tabs with the same port. It is valid until `shoal console` ends.
let token = localStorage.getItem(PLACE) ?? "";

export const currentToken = (): string => token;

/** Get a token for the key in the link. Each key works once; throws if it was used before. */
export async function signIn(): Promise<void> {
  const key = new URLSearchParams(location.hash.slice(1)).get("key");
  if (key === null) return;
  history.replaceState(null, "", location.pathname);
  const answer = await fetch("/session", { method: "POST", body: JSON.stringify({ key }) });
  const body: { token?: string; message?: string } = await answer.json();
  if (body.token === undefined) {
    if (token !== "") return; // this browser has used the link before, and has a token
    throw new Error(body.message ?? "this link does not work");
  }
  token = body.token;
  localStorage.setItem(PLACE, token);
}
