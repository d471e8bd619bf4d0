"""Parses and checks the instructions of a Dockerfile. Does no I/O.

Variables are kept, and replaced by their values later. Most errors have the same words as Docker's.
"""

import json
import re
from collections.abc import Callable
from typing import TypeVar

import msgspec

from common.docker import value_syntax
from common.errors import Invalid, NotSupported
from worker.dockerfile import shell_lexer
from worker.dockerfile.parser import Heredoc, InstructionLine, syntax_error
from worker.dockerfile.run_mount import Mount, parse_mount

Pairs = tuple[tuple[str, str], ...]
_STAGE_NAME = re.compile(r"[a-z][a-z0-9-_.]*\Z")
_LEAST_NS = 1_000_000


class Command(msgspec.Struct, frozen=True):
    """A command: either its words, or one text for a shell."""

    words: tuple[str, ...]
    shell: bool = False


class From(msgspec.Struct, frozen=True, tag=True):
    base: str
    name: str = ""
    platform: str = ""


class Arg(msgspec.Struct, frozen=True, tag=True):
    """An ARG: its names and their default values. A name without a default has None."""

    pairs: tuple[tuple[str, str | None], ...]


class Env(msgspec.Struct, frozen=True, tag=True):
    pairs: Pairs


class Label(msgspec.Struct, frozen=True, tag=True):
    pairs: Pairs
    # whether dollar signs and quotes in `pairs` are ordinary characters, as in the labels of
    # --label
    plain: bool = False


class Run(msgspec.Struct, frozen=True, tag=True):
    """A RUN instruction. `network`: "", default, none or host."""

    command: Command
    mounts: tuple[Mount, ...] = ()
    network: str = ""
    heredocs: tuple[Heredoc, ...] = ()


class Copy(msgspec.Struct, frozen=True, tag=True):
    """A COPY instruction, or ADD if `add` is true.

    `inline`: files whose content is in the Dockerfile.
    """

    sources: tuple[str, ...]
    target: str
    add: bool = False
    inline: tuple[Heredoc, ...] = ()
    stage: str = ""  # value of the flag --from
    owner: str = ""  # value of the flag --chown
    mode: str = ""  # value of the flag --chmod
    exclude: tuple[str, ...] = ()
    parents: bool = False
    checksum: str = ""
    keep_git: bool = False  # whether to keep the directory .git of a repository
    unpack: bool | None = None


class Text(msgspec.Struct, frozen=True, tag=True):
    """An instruction with one text: MAINTAINER, ONBUILD, STOPSIGNAL, USER or WORKDIR."""

    text: str


class Words(msgspec.Struct, frozen=True, tag=True):
    """An instruction with several words: EXPOSE, SHELL or VOLUME."""

    words: tuple[str, ...]


class Start(msgspec.Struct, frozen=True, tag=True):
    """A CMD or ENTRYPOINT instruction."""

    command: Command


class Health(msgspec.Struct, frozen=True, tag=True):
    """A HEALTHCHECK instruction. Times are in nanoseconds."""

    command: Command | None  # None for HEALTHCHECK NONE
    times: dict[str, int] = {}
    retries: int = 0


Instruction = From | Arg | Env | Label | Run | Copy | Text | Words | Start | Health
T = TypeVar("T")


class _Flags:
    """The flags of an instruction.

    The methods that read a flag also remove it. So the flags that are left at the end are unknown.
    """

    def __init__(self, line: InstructionLine) -> None:
        self._given: dict[str, list[str | None]] = {}
        for flag in line.flags:
            name, equals, value = flag.partition("=")
            self._given.setdefault(name, []).append(value if equals else None)

    def many(self, name: str) -> tuple[str, ...]:
        values = self._given.pop(name, [])
        if None in values:
            raise ValueError(f"missing a value on flag: --{name}")
        return tuple(value for value in values if value is not None)

    def text(self, name: str) -> str:
        values = self.many(name)
        if len(values) > 1:
            raise ValueError(f"duplicate flag specified: --{name}")
        return values[0] if values else ""

    def truth(self, name: str) -> bool | None:
        """Return the value of a flag that is true or false; None if the flag is missing."""
        values = self._given.pop(name, [])
        if len(values) > 1:
            raise ValueError(f"duplicate flag specified: --{name}")
        if not values:
            return None
        if values[0] not in (None, "true", "false"):
            raise ValueError(f"expecting boolean value for flag --{name}, not: {values[0]}")
        return values[0] != "false"

    def none_left(self) -> None:
        if self._given:
            raise ValueError(f"unknown flag: --{next(iter(self._given))}")


def parse_instruction(line: InstructionLine, escape: str) -> Instruction:
    """Return the instruction on a line. Raises Invalid or NotSupported with the line's number."""
    reader = _READERS.get(line.name)
    if reader is None:
        raise syntax_error(line.number, f"unknown instruction: {line.name}")
    flags = _Flags(line)
    try:
        found = reader(line, flags, escape)
        flags.none_left()
    except ValueError as error:
        raise syntax_error(line.number, error) from error
    except NotSupported as error:
        raise NotSupported(f"dockerfile line {line.number}: {error}") from error
    return found


def _json(text: str) -> tuple[str, ...] | None:
    """Return the words of a JSON list; None for anything else, such as `[ -f x ] && y`.

    Raises ValueError if an element of the list is not a text.
    """
    if not text.startswith("["):
        return None
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return None
    if not all(isinstance(word, str) for word in found):
        raise ValueError("when using JSON array syntax, arrays must be comprised of strings only")
    return tuple(found)


def _command(text: str) -> Command:
    listed = _json(text)
    return Command(listed) if listed is not None else Command((text,) if text else (), shell=True)


def _list(text: str) -> tuple[str, ...]:
    listed = _json(text)
    return listed if listed is not None else tuple(_fields(text))


def _fields(text: str) -> list[str]:
    """Return the words of `text`.

    They are separated by ordinary spaces and tabs. Other white space, such as a non-breaking space,
    can be part of a file name.
    """
    return [word for word in re.split(r"[\t\v\f\r ]+", text) if word]


def _pairs(line: InstructionLine, escape: str) -> Pairs:
    """Return the pairs of `KEY=VALUE …`, or of the old form `KEY VALUE`. Raises ValueError."""
    found = shell_lexer.split_words(line.rest, escape)
    if not found:
        raise ValueError(f"{line.name} requires at least one argument")
    if "=" not in found[0]:
        parts = line.rest.split(None, 1)
        if len(parts) < 2:
            raise ValueError(f"{line.name} must have two arguments")
        return ((parts[0], parts[1]),)
    for word in found:
        if "=" not in word:
            raise ValueError(
                f'Syntax error - can\'t find = in "{word}". Must be of the form: name=value'
            )
        if word.startswith("="):
            raise ValueError(f"{line.name} names can not be blank")
    return tuple((key, value) for key, _, value in (word.partition("=") for word in found))


def _from(line: InstructionLine, flags: _Flags, escape: str) -> From:
    given = _fields(line.rest)
    if len(given) == 3 and given[1].lower() == "as":
        if not _STAGE_NAME.match(given[2].lower()):
            raise ValueError(
                f'invalid name for build stage: "{given[2]}", name can\'t start with a number or '
                "contain symbols"
            )
        return From(given[0], given[2].lower(), flags.text("platform"))
    if len(given) != 1:
        raise ValueError("FROM requires either one or three arguments")
    return From(given[0], platform=flags.text("platform"))


def _arg(line: InstructionLine, flags: _Flags, escape: str) -> Arg:
    found = shell_lexer.split_words(line.rest, escape)
    if not found:
        raise ValueError("ARG requires at least one argument")
    pairs: list[tuple[str, str | None]] = []
    for word in found:
        name, equals, value = word.partition("=")
        if not name:
            raise ValueError("ARG names can not be blank")
        pairs.append((name, value if equals else None))
    return Arg(tuple(pairs))


def _run(line: InstructionLine, flags: _Flags, escape: str) -> Run:
    command = _command(line.rest)
    if not command.words:
        raise ValueError("RUN requires at least one argument")
    network = flags.text("network")
    if network not in ("", "default", "none", "host"):
        raise ValueError(f"unsupported network mode: {network!r}: use default, none or host")
    security = flags.text("security")
    if security not in ("", "sandbox"):
        raise NotSupported(f"RUN --security={security} is not supported")
    mounts = tuple(parse_mount(text) for text in flags.many("mount"))
    return Run(command, mounts, network, line.heredocs)


def _copy(line: InstructionLine, flags: _Flags, escape: str) -> Copy:
    given = _list(line.rest)
    if len(given) < 2:
        raise ValueError(
            f"{line.name} requires at least two arguments, but only one was provided. Destination "
            "could not be determined."
            if given
            else f"{line.name} requires at least two arguments"
        )
    add = line.name == "ADD"
    inline = {heredoc.name: heredoc for heredoc in line.heredocs}
    plain = [
        word
        for word in given[:-1]
        if "<<" not in word or re.sub(r"<<-?|[\"']", "", word) not in inline
    ]
    if "<<" in given[-1] and inline:
        raise ValueError(f"{line.name} cannot accept a heredoc as a destination")
    flags.truth("link")  # this flag has no effect
    return Copy(
        tuple(plain),
        given[-1],
        add=add,
        inline=tuple(inline.values()),
        stage="" if add else flags.text("from"),
        owner=flags.text("chown"),
        mode=flags.text("chmod"),
        exclude=flags.many("exclude"),
        parents=False if add else bool(flags.truth("parents")),
        checksum=flags.text("checksum") if add else "",
        keep_git=add and bool(flags.truth("keep-git-dir")),
        unpack=flags.truth("unpack") if add else None,
    )


def _text(line: InstructionLine, flags: _Flags, escape: str) -> Text:
    if not line.rest:
        raise ValueError(f"{line.name} requires exactly one argument")
    return Text(line.rest)


def _onbuild(line: InstructionLine, flags: _Flags, escape: str) -> Text:
    if not line.rest:
        raise ValueError("ONBUILD requires at least one argument")
    trigger = line.rest.split()[0].upper()
    if trigger == "ONBUILD":
        raise ValueError("Chaining ONBUILD via `ONBUILD ONBUILD` isn't allowed")
    if trigger in ("MAINTAINER", "FROM"):
        raise ValueError(f"{trigger} isn't allowed as an ONBUILD trigger")
    if trigger not in _READERS:
        raise ValueError(f"unknown instruction: {trigger}")
    return Text(line.rest + "".join(f"\n{doc.text}{doc.name}" for doc in line.heredocs))


def _words(line: InstructionLine, flags: _Flags, escape: str) -> Words:
    found = _list(line.rest)
    if not found:
        raise ValueError(f"{line.name} requires at least one argument")
    if "" in found:
        raise ValueError(f"{line.name} specified can not be an empty string")
    return Words(found)


def _shell(line: InstructionLine, flags: _Flags, escape: str) -> Words:
    found = _json(line.rest)
    if found is None:
        raise ValueError("SHELL requires the arguments to be in JSON form")
    if not found:
        raise ValueError("SHELL requires at least one argument")
    return Words(found)


def _start(line: InstructionLine, flags: _Flags, escape: str) -> Start:
    if line.name == "CMD" and not line.rest:
        return Start(Command(("",), shell=True))
    return Start(_command(line.rest))


def _health(line: InstructionLine, flags: _Flags, escape: str) -> Health:
    kind, rest = [*line.rest.split(None, 1), "", ""][:2]
    if not kind:
        raise ValueError("HEALTHCHECK requires at least one argument")
    if kind.upper() not in ("NONE", "CMD"):
        raise ValueError(f'Unknown type "{kind.upper()}" in HEALTHCHECK (try CMD)')
    names = {
        "interval": "Interval",
        "timeout": "Timeout",
        "start-period": "StartPeriod",
        "start-interval": "StartInterval",
    }
    times = {field: _duration(flag, flags.text(flag)) for flag, field in names.items()}
    retries = flags.text("retries") or "0"
    if not retries.isdecimal():
        raise ValueError(f"--retries must be a number that is not negative, not {retries!r}")
    if kind.upper() == "NONE":
        if rest:
            raise ValueError("HEALTHCHECK NONE takes no arguments")
        return Health(None)
    command = _command(rest)
    if not command.words:
        raise ValueError("Missing command after HEALTHCHECK CMD")
    return Health(command, {name: value for name, value in times.items() if value}, int(retries))


def _duration(flag: str, text: str) -> int:
    if text in ("", "0"):
        return 0
    try:
        total = value_syntax.parse_duration(text)
    except Invalid:
        raise ValueError(
            f'time: invalid duration "{text[:80]}" for --{flag}: write 30s or 1m30s'
        ) from None
    if 0 < total < _LEAST_NS:
        raise ValueError(f'Interval "{flag}" cannot be less than 1ms')
    if total >= 1 << 63:
        raise ValueError(f'Interval "{flag}" cannot be longer than 292 years')
    return total


_READERS: dict[str, Callable[[InstructionLine, _Flags, str], Instruction]] = {
    "ADD": _copy,
    "ARG": _arg,
    "CMD": _start,
    "COPY": _copy,
    "ENTRYPOINT": _start,
    "ENV": lambda line, flags, escape: Env(_pairs(line, escape)),
    "EXPOSE": _words,
    "FROM": _from,
    "HEALTHCHECK": _health,
    "LABEL": lambda line, flags, escape: Label(_pairs(line, escape)),
    "MAINTAINER": _text,
    "ONBUILD": _onbuild,
    "RUN": _run,
    "SHELL": _shell,
    "STOPSIGNAL": _text,
    "USER": _text,
    "VOLUME": _words,
    "WORKDIR": _text,
}
