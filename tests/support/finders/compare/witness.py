"""The program that each service of `compose_files` runs, and what it reports."""

import contextlib
import os
from pathlib import Path
from typing import NamedTuple, Self

# Its arguments: SERVICE once|lasting SECONDS [NAME]… It looks up each NAME at once, as nginx does.
# A lasting one answers HTTP with its name.
_PROGRAM = r"""
code=$(cat /code 2>/dev/null); version=${code:-box}/${FLAVOUR:-plain}/$VALUE
say() { echo "$name $version $1" >/witness/journal; }
name=$1 how=$2 seconds=$3; shift 3; trap 'say stopped; exit 143' TERM
say began
for other; do nslookup -type=a $other. | grep -q ^Name: || say missed-$other; done
sleep $seconds & wait
case $name/$code in migrate/*broken | web/*crashing) say failed; exit 1; esac
if [ $name = migrate -a -e /witness/outage ]; then say failed; exit 1; fi
if [ $how = once ]; then [ ! -d /data ] || touch /data/$name-$code; say completed; exit; fi
trap exit TERM
mkdir -p /tmp/www; echo $name >/tmp/www/index.html; httpd -p 8000 -h /tmp/www
say ready; echo $version >/tmp/ready
sleep 100000 & wait
"""


class Event(NamedTuple):
    """A report of a program. `version` is CODE/BUILD ARGUMENT/VARIABLE."""

    service: str
    version: str
    what: str


class Witness(contextlib.AbstractContextManager["Witness"]):
    """The directory that all containers mount.

    Programs report through a named pipe, which works on a read-only mount, and puts the reports
    of all lab machines into one order.
    """

    def __init__(self, directory: Path, program: str = _PROGRAM) -> None:
        self.directory = directory
        self._program = program
        self._events: list[Event] = []

    def __enter__(self) -> Self:
        self.directory.mkdir()
        (self.directory / "program").write_text(self._program)
        os.mkfifo(self.directory / "journal")
        (self.directory / "journal").chmod(0o666)  # for programs that drop root
        self._pipe = os.open(self.directory / "journal", os.O_RDWR | os.O_NONBLOCK)
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._pipe)

    def set_outage(self, is_on: bool) -> None:
        file = self.directory / "outage"
        file.touch() if is_on else file.unlink(missing_ok=True)

    def events(self) -> list[Event]:
        """Return all reports until now."""
        with contextlib.suppress(BlockingIOError):
            lines = os.read(self._pipe, 1 << 20).decode().splitlines()
            self._events += [Event(*line.split()) for line in lines]
        return list(self._events)
