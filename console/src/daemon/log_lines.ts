// Reads log streams of the API. Each frame has one line, which begins with its time and its task.

import { plain } from "../parts/plain_text";

export interface LogLine {
  /** In UTC, as in the log. */
  time: string;
  task: string;
  isError: boolean;
  text: string;
}

const HEAD = 8; // bytes: stream, three zeros, length
const STDERR = 2;
const BROKEN = 3; // stream number of a frame with an error, which ends the log
const WITH_TASK = /^(?<time>\S+) \S*com\.docker\.swarm\.task\.id=(?<task>\w*)\S* ?(?<text>[\s\S]*)$/;
const WITHOUT_TASK = /^(?<time>\d{4}-\S+Z) (?<text>[\s\S]*)$/;

/** Joins the pieces of a stream into log lines. */
export class LogReader {
  private rest = new Uint8Array(0);
  private readonly decoder = new TextDecoder();

  /** `isTerminal`: the service has a terminal (`--tty`), so its stream has no frames. */
  constructor(
    private readonly isTerminal: boolean,
    private readonly hasTasks: boolean,
  ) {}

  take(piece: Uint8Array): LogLine[] {
    const data = new Uint8Array(this.rest.length + piece.length);
    data.set(this.rest);
    data.set(piece, this.rest.length);
    return this.isTerminal ? this.plain(data) : this.framed(data);
  }

  private framed(data: Uint8Array): LogLine[] {
    const view = new DataView(data.buffer);
    const lines: LogLine[] = [];
    let place = 0;
    while (place + HEAD <= data.length) {
      const end = place + HEAD + view.getUint32(place + 4);
      if (end > data.length) break;
      const text = this.decoder.decode(data.subarray(place + HEAD, end));
      lines.push(parseLine(text, data[place]!, this.hasTasks));
      place = end;
    }
    this.rest = data.slice(place);
    return lines;
  }

  private plain(data: Uint8Array): LogLine[] {
    const end = data.lastIndexOf(10) + 1;
    this.rest = data.slice(end);
    const text = this.decoder.decode(data.subarray(0, end));
    return text.split("\n").slice(0, -1).map((line) => parseLine(line, 1, this.hasTasks));
  }
}

function parseLine(line: string, stream: number, hasTask: boolean): LogLine {
  const found = stream === BROKEN ? undefined : (hasTask ? WITH_TASK : WITHOUT_TASK).exec(line)?.groups;
  const text = plain((found?.["text"] ?? line).replace(/\r?\n$/, ""));
  return { time: found?.["time"] ?? "", task: found?.["task"] ?? "", isError: stream >= STDERR, text };
}
