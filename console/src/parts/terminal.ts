// Shows a terminal. The page loads this module when the user first opens a shell.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { styleNonce } from "./style_nonce";

export interface Screen {
  write(data: Uint8Array): void;
  /** Fit the terminal to the page, and report its size. Call this when the process runs. */
  fitOnce(): void;
  close(): void;
}

interface Handlers {
  onInput(data: Uint8Array): void;
  onResize(rows: number, columns: number): void;
}

/** Allow the styles that xterm.js creates, which the page's content security policy would block. */
function allowStyles(): void {
  const nonce = styleNonce();
  const create = document.createElement.bind(document);
  document.createElement = ((name: string, options?: ElementCreationOptions) => {
    const element = create(name, options);
    if (name === "style") element.nonce = nonce;
    return element;
  }) as typeof document.createElement;
}

allowStyles();

export function openTerminal(place: HTMLElement, handlers: Handlers): Screen {
  const style = getComputedStyle(place);
  const terminal = new Terminal({
    fontSize: 14,
    cursorBlink: true,
    scrollback: 10_000,
    theme: { background: style.backgroundColor, foreground: style.color, cursor: style.color },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(place);
  fit.fit();
  terminal.focus();
  const encoder = new TextEncoder();
  terminal.onData((text) => handlers.onInput(encoder.encode(text)));
  terminal.onResize(({ rows, cols }) => handlers.onResize(rows, cols));
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(place);
  let isFitted = false;
  return {
    write: (data) => terminal.write(data),
    fitOnce() {
      if (!isFitted) handlers.onResize(terminal.rows, terminal.cols);
      isFitted = true;
    },
    close() {
      observer.disconnect();
      terminal.dispose();
    },
  };
}
