"""Finds the server of a database in a command, also behind a shell or a wrapper. Does no I/O.

Only `service_kind.py` draws conclusions from that. Scripts are read as far as their text shows
what they start: variables are not expanded, and files are not opened.
"""

import functools
import itertools
import posixpath
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from common.volumes.database_table import DATABASES, DatabaseKind

_BY_PROGRAM = {name: one for one in DATABASES for name in one.programs.split()}
_ANY_PROGRAM = re.compile("|".join(map(re.escape, _BY_PROGRAM)))
_TOKEN = re.compile(
    r"""\#[^\n]*
      | (?P<end>[;&()\n]|\|\|)
      | (?P<word>(?:'[^']*'?|"(?:\\.|[^"\\])*"?|\\.|[<>]&|&>|[^\s;&|()'"\\])+|\|)""",
    re.VERBOSE | re.DOTALL,
)
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")
_SHELLS = frozenset({"sh", "ash", "bash", "dash", "su", "runuser"})
_KEYWORDS = frozenset({"if", "then", "else", "do", "fi", "done", "{", "}"})
# These run the rest of their line: after their options, after the name of a user, or at once.
_WRAPPERS = frozenset({"exec", "env", "export", "nice", "nohup", "numactl", "tini", "dumb-init"})
_USER_SWITCHES = frozenset({"gosu", "su-exec", "chpst", "setuidgid", "sudo"})
_ENTRYPOINT = re.compile(r"(?!wait).*(entry|start|wrap)")
_ARGUMENT = re.compile(r"[-$/.&]|\d?[<>]|.*\.conf$|(start|run|serve)$")
_NO_SERVER = frozenset({"--version", "-V", "--help", "status", "reload", "promote", "stop"})
_SETUP = ("--initialize", "--bootstrap", "--single", "--repair", "--daemonize", "--fork")
_WAITS = frozenset({"wait", "tail", "sleep", "fg"})
_DEPTH_MAX = 3  # of shells within shells
_WRAPPERS_MAX = 50


class ServerCommand(NamedTuple):
    """A server's program with its arguments, and the variables that a script sets for it."""

    database: DatabaseKind
    words: tuple[str, ...]
    variables: tuple[str, ...] = ()
    is_main: bool = True  # False: the script goes on with other work, and may end


def database_of(program: str) -> DatabaseKind | None:
    return _BY_PROGRAM.get(posixpath.basename(program))


def find_server(entrypoint: Sequence[str], args: Sequence[str]) -> ServerCommand | None:
    """Return the server that a container with `entrypoint` and `args` starts, if they show one."""
    words = (*entrypoint, *args)
    # An entrypoint gets the server's command as its arguments.
    for command in (words, tuple(args)):
        if command and (database := database_of(command[0])) and not _is_client(command):
            return ServerCommand(database, command)
    if not any(map(_ANY_PROGRAM.search, words)):
        return None
    return _wrapped_server(words) or _wrapped_server(tuple(args))


def _is_client(words: Sequence[str]) -> bool:
    """InfluxDB 3 has one program for its server and its client."""
    return posixpath.basename(words[0]) == "influxdb3" and "serve" not in words


def is_script(words: Sequence[str]) -> bool:
    """Say whether `words` run a shell, or a file of its commands."""
    return bool(words) and (posixpath.basename(words[0]) in _SHELLS or words[0].endswith(".sh"))


@functools.lru_cache(maxsize=128)
def _wrapped_server(words: tuple[str, ...]) -> ServerCommand | None:
    return _best(list(_servers(words, (), 0)))


def _best(servers: Sequence[ServerCommand]) -> ServerCommand | None:
    return max(reversed(servers), key=lambda server: server.is_main, default=None)


def _servers(
    words: Sequence[str], variables: tuple[str, ...], depth: int
) -> Iterator[ServerCommand]:
    """Yield the servers that one command starts."""
    rest = _without_wrappers(words)
    if not rest:
        return
    variables += _assignments(words[: -len(rest)])
    if database := database_of(rest[0]):
        # In `backup.sh postgres daily`, or in a file that a script writes, the word is only a name.
        is_command = len(rest) == 1 or _ARGUMENT.match(rest[1])
        if is_command and _NO_SERVER.isdisjoint(rest) and not _is_client(rest):
            yield ServerCommand(database, tuple(rest), variables, _stays(rest))
    elif posixpath.basename(rest[0]) in _SHELLS and depth < _DEPTH_MAX:
        options = (index for index, word in enumerate(rest[:-1]) if _SCRIPT_OPTION.fullmatch(word))
        if (index := next(options, None)) is not None:
            yield from _script_servers(rest[index + 1], variables, depth + 1)
        elif posixpath.basename(rest[0]) not in ("su", "runuser"):  # their argument is a user
            yield from _servers(_without_options(rest[1:]), variables, depth + 1)
    elif rest[0].endswith(".sh") and "wait" not in rest[0] and rest[2:] and database_of(rest[1]):
        # An unknown script may start the server in its arguments, or only connect to it.
        for server in _servers(rest[1:], variables, depth):
            yield server._replace(is_main=False)


def _script_servers(script: str, variables: tuple[str, ...], depth: int) -> Iterator[ServerCommand]:
    commands = _commands(script)
    ends_waiting = bool(commands) and not _WAITS.isdisjoint(_without_wrappers(commands[-1])[:1])
    for words in commands:
        is_last = words is commands[-1] or words[0] == "exec"
        for server in _servers(words, variables, depth):
            yield server._replace(is_main=ends_waiting or (is_last and server.is_main))
        if not _without_wrappers(words):
            variables = (*variables, *_assignments(words))[-_WRAPPERS_MAX:]


def _commands(script: str) -> list[list[str]]:
    """Return the words of each command in `script`; of a pipeline, only its first command."""
    commands: list[list[str]] = [[]]
    for token in _TOKEN.finditer(script.replace("\\\n", " ")):
        word = token["word"]
        if token["end"] == ")" and commands[-1][1:2] in ([], ["|"]):
            commands[-1] = []  # a pattern of `case`, or a list with one name
        elif token["end"]:
            commands.append([])
        elif word and (commands[-1] or word not in _KEYWORDS):
            commands[-1].append(_unquote(word))
    firsts = (words[: words.index("|")] if "|" in words else words for words in commands)
    return list(filter(None, firsts))


def _unquote(word: str) -> str:
    return re.sub(r"""(['"])(.*?)\1""", r"\2", word, flags=re.DOTALL)


def _without_wrappers(words: Sequence[str]) -> Sequence[str]:
    for _ in range(_WRAPPERS_MAX):
        if not words:
            break
        name = posixpath.basename(words[0])
        # Options of other programs stay: in `--host postgres`, the word is a value.
        if name in _USER_SWITCHES or (name == "runuser" and "-u" in words[1:2]):
            words = _without_options(words[1:])[1:]
        elif name in _WRAPPERS:
            words = _without_options(words[1:])
        elif words[0] in ("", "--") or _ASSIGNMENT.match(words[0]) or _is_entrypoint(words[0]):
            words = words[1:]
        elif "--" in words and not database_of(name) and name not in _SHELLS:
            words = words[words.index("--") :]  # as in `wait-for host:80 -- postgres`
        else:
            break
    return words


def _without_options(words: Sequence[str]) -> Sequence[str]:
    return tuple(itertools.dropwhile(lambda word: word.startswith("-"), words))


def _is_entrypoint(word: str) -> bool:
    return not word.startswith("-") and bool(_ENTRYPOINT.match(posixpath.basename(word)))


def _assignments(words: Sequence[str]) -> tuple[str, ...]:
    return tuple(filter(_ASSIGNMENT.match, words))


def _stays(words: Sequence[str]) -> bool:
    """Say whether the server's command lasts as long as the server."""
    is_launcher = posixpath.basename(words[0]) == "pg_ctl"
    options = (word for word, value in zip(words, (*words[1:], ""), strict=True) if value != "no")
    return not is_launcher and not any(word.startswith(_SETUP) for word in options)
