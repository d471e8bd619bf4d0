"""The program of all tasks. It runs in a container, and needs only Python itself.

    app.py serve MB FIRST_START_MB   keeps MB, and answers with the id of its task
    app.py job                       takes $MB for a second, and writes $DUMP_MB to the file $DUMP

It never retries, so it hides nothing.
"""

import os
import signal
import socketserver
import sys
import time

MB = 1 << 20
PORT = 8000
CRASH_CODE = 42
_INSTALLED = "/volume/installed"
_INSTALLATION_S = 4
_PIECE_MB = 5
_PIECE_S = 0.05  # 100 MB/s, as from a gigabit network

kept = []


def take(megabytes: int) -> bytes:
    return b"x" * (megabytes * MB)


def hold(megabytes: int, seconds: float) -> None:
    memory = take(megabytes)
    time.sleep(seconds)
    del memory


def append(path: str, megabytes: int) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    block = take(1)
    with open(path, "ab", buffering=0) as file:
        for _ in range(megabytes // _PIECE_MB):
            began_s = time.monotonic()
            for _ in range(_PIECE_MB):
                file.write(block)
            os.fdatasync(file.fileno())
            time.sleep(max(began_s + _PIECE_S - time.monotonic(), 0))


def act(target: str) -> None:
    match target.split("/", 3)[1:]:
        case ["hold", megabytes, milliseconds]:
            hold(int(megabytes), int(milliseconds) / 1000)
        case ["keep", megabytes]:
            kept.append(take(int(megabytes)))
        case ["append", megabytes, path]:
            append(f"/{path}", int(megabytes))
        case ["export", megabytes]:
            append("/tmp/export.csv", int(megabytes))
            os.remove("/tmp/export.csv")
        case ["crash"]:
            os._exit(CRASH_CODE)


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while head := b"".join(iter(lambda: self.rfile.readline().lstrip(b"\r\n"), b"")):
            status, text = 200, os.environ["TASK"]
            try:
                act(head.split()[1].decode())
            except OSError as error:
                status, text = 500, str(error)
            answer = f"HTTP/1.1 {status} -\r\nContent-Length: {len(text)}\r\n\r\n{text}"
            self.wfile.write(answer.encode())


def serve(megabytes: int, first_start: int) -> None:
    if first_start and not os.path.exists(_INSTALLED):
        hold(first_start, _INSTALLATION_S)
        os.mkdir(_INSTALLED)
    kept.append(take(megabytes))
    socketserver.ThreadingTCPServer(("", PORT), Handler).serve_forever()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if sys.argv[1] == "serve":
        serve(int(sys.argv[2]), int(sys.argv[3]))
    else:
        kept.append(take(int(os.environ["MB"])))
        append(os.environ["DUMP"], int(os.environ["DUMP_MB"]))
        time.sleep(1)
