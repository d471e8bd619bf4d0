"""Splits the output of containers into messages for log drivers. Does no I/O."""

import datetime as dt
from collections.abc import Iterator

import msgspec

from common.model.base import ZERO_TIME
from worker.runtime.logfile import STDERR, Frame

# Maximum size of a message in bytes, as in Docker; longer lines are sent in parts.
LONGEST = 16 << 10


class ContainerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The container from which a log comes.

    `extra` has the labels and variables that the container's log options select.
    """

    id: str = ""
    name: str = ""
    image_id: str = ""
    image: str = ""
    command: str = ""
    created_at: dt.datetime = ZERO_TIME
    tag: str = ""
    extra: dict[str, str] = {}
    hostname: str = ""  # host name of the node


NOBODY = ContainerInfo()  # used when options are only checked


class PartialLineMetadata(msgspec.Struct, frozen=True):
    """The position of a message in a line that is too long for one message.

    `ordinal` starts at 1.
    """

    id: str
    ordinal: int
    last: bool


class Message(msgspec.Struct, frozen=True):
    """A line of output without its end of line, or a part of a long line."""

    stream: int
    time_ns: int
    text: bytes
    part: PartialLineMetadata | None = None

    @property
    def severity(self) -> int:
        """The message's severity for syslog: error (3) for stderr, informational (6) for stdout."""
        return 3 if self.stream == STDERR else 6


class PartialLine(msgspec.Struct, frozen=True):
    """A line whose end has not arrived yet.

    `parts`: number of this line's parts that were sent already. `data`: the text after these parts.
    """

    stream: int
    time_ns: int
    data: bytes
    parts: int = 0


class LineSplitter:
    """Turns frames of output into messages.

    A new LineSplitter that gets `begun` from an earlier LineSplitter continues where the earlier
    one stopped.
    """

    def __init__(self, begun: tuple[PartialLine, ...] = ()) -> None:
        self._begun = {line.stream: line for line in begun}

    @property
    def partial_lines(self) -> tuple[PartialLine, ...]:
        return tuple(self._begun.values())

    def feed(self, frame: Frame) -> Iterator[Message]:
        """Yield the messages that end in `frame`."""
        line = self._begun.pop(frame.stream, None) or PartialLine(frame.stream, frame.time_ns, b"")
        *ended, rest = (line.data + frame.data).split(b"\n")
        for data in ended:
            found, line = _cut(line, data)
            yield from found
            yield _end(line)
            line = PartialLine(frame.stream, frame.time_ns, b"")
        if rest:
            found, self._begun[frame.stream] = _cut(line, rest)
            yield from found

    def flush(self) -> list[Message]:
        """Return the incomplete lines as messages, because no more output follows."""
        lines = sorted(self._begun.values(), key=lambda line: line.time_ns)
        self._begun = {}
        return [_end(line) for line in lines]


def _cut(line: PartialLine, data: bytes) -> tuple[list[Message], PartialLine]:
    """Split `data` into messages of the maximum size, and a rest.

    The rest is empty only if `data` is empty.
    """
    found, parts = [], line.parts
    while len(data) > LONGEST:
        parts += 1
        part = PartialLineMetadata(_part_id(line), parts, last=False)
        # Keep a UTF-8 character whole, because some drivers decode each part by itself.
        starts = (at for at in range(LONGEST, LONGEST - 4, -1) if data[at] & 0xC0 != 0x80)
        end = next(starts, LONGEST)
        found.append(Message(line.stream, line.time_ns, data[:end], part))
        data = data[end:]
    return found, PartialLine(line.stream, line.time_ns, data, parts)


def _end(line: PartialLine) -> Message:
    part = PartialLineMetadata(_part_id(line), line.parts + 1, last=True) if line.parts else None
    return Message(line.stream, line.time_ns, line.data, part)


def _part_id(line: PartialLine) -> str:
    return f"{line.time_ns:x}{line.stream}"
