// Receives changes, logs and terminal output from the daemon. All streams share one WebSocket, because
// browsers allow only few connections to a site. `cli/console/websocket_channels.py` is the server's side.

import { currentToken } from "./session";

export interface Stream {
  /** Send the user's input to the terminal. */
  write(data: Uint8Array): void;
  close(): void;
}

interface Handlers {
  onData(data: Uint8Array): void;
  /** Called when the stream ends, but not after `close`. `error` is "" if nothing went wrong. */
  onEnd(error: string): void;
}

interface Order {
  path: string;
  terminal: boolean;
}

export const RETRY_MS = 1000;
const LOST = "the connection was lost";

let socket: WebSocket | undefined;
let waiting: string[] = []; // requests to send when the socket is open
let last = 0;
const open = new Map<number, Handlers>();

/** Open the socket. Its address contains the first order, so that the daemon works while the page is still busy. */
function connect(order: string): WebSocket {
  const made = new WebSocket(`ws://${location.host}/socket?${new URLSearchParams({ order })}`, [`shoal.${currentToken()}`]);
  made.binaryType = "arraybuffer";
  made.onopen = () => {
    for (const order of waiting) made.send(order);
    waiting = [];
  };
  made.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
    if (typeof data === "string") {
      const { ended, error } = JSON.parse(data) as { ended: number; error: string };
      const handlers = open.get(ended);
      open.delete(ended);
      handlers?.onEnd(error);
    } else {
      open.get(new DataView(data).getUint32(0))?.onData(new Uint8Array(data, 4));
    }
  };
  made.onclose = () => {
    socket = undefined;
    waiting = [];
    const lost = [...open.values()];
    open.clear();
    for (const handlers of lost) handlers.onEnd(LOST);
  };
  return made;
}

function send(order: object): void {
  const text = JSON.stringify(order);
  if (socket === undefined) socket = connect(text);
  else if (socket.readyState === WebSocket.OPEN) socket.send(text);
  else waiting.push(text);
}

/** Open a stream of the API at `path`. */
export function openStream(order: Order, handlers: Handlers): Stream {
  const number = ++last;
  open.set(number, handlers);
  send({ open: number, ...order });
  return {
    write(data) {
      if (socket?.readyState !== WebSocket.OPEN) return;
      const framed = new Uint8Array(data.length + 4);
      new DataView(framed.buffer).setUint32(0, number);
      framed.set(data, 4);
      socket.send(framed);
    },
    close() {
      if (open.delete(number) && socket !== undefined) send({ close: number });
    },
  };
}

/**
 * Follow a stream with one JSON object in each line. If the connection is lost, open the stream again.
 * `onLost` is called with the reason, and with "" when objects arrive again. Call the result to stop.
 */
export function followObjects<T>(
  path: string,
  onObject: (object: T) => void,
  onLost: (error: string) => void,
): () => void {
  let stream: Stream | undefined;
  let timer: ReturnType<typeof setTimeout> | undefined;
  let isLost = false;

  function begin(): void {
    const decoder = new TextDecoder();
    let rest = "";
    stream = openStream(
      { path, terminal: false },
      {
        onData(data) {
          if (isLost) onLost("");
          isLost = false;
          const lines = (rest + decoder.decode(data, { stream: true })).split("\n");
          rest = lines.pop() ?? "";
          for (const line of lines) if (line !== "") onObject(JSON.parse(line) as T);
        },
        onEnd(error) {
          isLost = true;
          onLost(error || LOST);
          timer = setTimeout(begin, RETRY_MS);
          if (error === "" && rest !== "") onObject(JSON.parse(rest) as T); // a last line without a line break
        },
      },
    );
  }

  begin();
  return () => {
    clearTimeout(timer);
    stream?.close();
  };
}
