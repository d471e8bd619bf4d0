"""The writers' program, and what is seen of them from outside: their reports and their files."""

import os
import queue
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path

from lab.machine import Machine
from tests.support.finders.lab_volumes.ledger import Files, Ledger, Writer

# Reports go through a pipe, which puts those of all machines in one order. Unlike a writable
# directory, a pipe does not tie the task to a node.
_BEGIN = """
read id </proc/sys/kernel/random/uuid; id=${id%%-*}
report() { echo "$VOLUME $id $*" >>/witness/pipe; }
records() { awk '{n[$1] = $2} END {for (id in n) print id, n[id]}' $1 2>/dev/null; }
"""
# Reports the files that it finds, and then appends and acknowledges records. Like a database, it
# goes on for a while after its stop signal.
WRITER = f"""{_BEGIN}
n=0; left=-1; trap left=3 TERM
report begun "$0 $TASK"
report started $(records /files/log)
while [ $left != 0 ]; do
    n=$((n + 1))
    echo "$id $n" >>/files/log && report wrote $n
    [ $left -gt 0 ] && left=$((left - 1))
    usleep 200000
done
"""
SAVER = f"""{_BEGIN}
for VOLUME in $(ls /volumes); do
    report begun "$0 $TASK"
    report saved $(records /volumes/$VOLUME/log)
    cp /volumes/$VOLUME/log /backups/$id && mv /backups/$id /backups/$VOLUME
done
"""
TASK = "{{.Service.Name}} {{.Task.Slot}} {{.Node.Hostname}}"


class Witness:
    """Collects the reports of writers, which mount `directory` at /witness, until `close`."""

    def __init__(self, directory: Path, ledgers: Mapping[str, Ledger]) -> None:
        self.directory = directory
        self._ledgers = ledgers
        self._writers: dict[str, Writer] = {}
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        directory.mkdir(parents=True)
        os.mkfifo(directory / "pipe")
        self._pipe = os.open(directory / "pipe", os.O_RDWR)
        threading.Thread(target=self._listen, daemon=True).start()

    def catch_up(self) -> set[str]:
        """Give the ledgers all reports so far. Return the writers that have written meanwhile."""
        os.write(self._pipe, b"\n")
        active = set()
        while words := self._lines.get().split():
            volume, id, event, *rest = words
            ledger = self._ledgers[volume]
            if event == "begun":
                role, service, slot, node = rest
                self._writers[id] = Writer(
                    id, role, service, int(slot) if slot.isdigit() else 0, node
                )
                ledger.begun(self._writers[id])
            elif event == "started":
                ledger.started(self._writers[id], _files(rest))
            elif event == "saved":
                ledger.saved(id, _files(rest))
            else:
                ledger.wrote(id, int(rest[0]))
                active.add(id)
        return active

    def close(self) -> None:
        os.write(self._pipe, b"end\n")

    def _listen(self) -> None:
        with open(self._pipe) as pipe:
            for line in iter(pipe.readline, "end\n"):
                self._lines.put(line)


def read(log: Path) -> Files:
    """Return what a writer's file contains. A missing file is empty."""
    try:
        return _files(log.read_text().rpartition("\n")[0].split())
    except FileNotFoundError:
        return {}


def copies(machines: Iterable[Machine], volume: str) -> dict[tuple[str, str], Files]:
    """Return the copies of `volume` by machine and name, also those that were set aside."""
    return {
        (machine.name, path.name): read(path / "_data/log")
        for machine in machines
        for path in sorted((machine.state_dir / "volumes").glob(f"{volume}*"))
    }


def _files(words: list[str]) -> Files:
    return dict(zip(words[::2], map(int, words[1::2]), strict=True))
