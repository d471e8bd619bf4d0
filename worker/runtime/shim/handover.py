"""Defines the state that the shim process passes to its own new code, as JSON.

The shim starts containers and outlives the daemon. After an upgrade, it executes its new code.
Descriptors are passed as numbers, because the new code runs in the same process. The code that
reads the state may be of a later release than the code that wrote it:

- A new field has a default; readers ignore fields that they do not know.
- If the meaning of a field changes, or a new field must not be ignored, VERSION grows. Code that
  does not know a version refuses it, and the shim continues with its old code.
"""

import json
from typing import Any, NamedTuple, get_args

from worker.runtime.plan import LogSettings
from worker.runtime.state_file import ProcessRecord

VERSION = 1


class UnknownVersion(ValueError):
    """Raised if the state of the shim process has a version that this release does not know."""


class OutputChunk(NamedTuple):
    """A piece of a container's output that is not in its log yet."""

    stream: int
    data: bytes
    time_ns: int


class BufferedLog(NamedTuple):
    """The output that waits in memory for a log with the option `mode=non-blocking`."""

    queue: tuple[OutputChunk, ...] = ()
    dropped: int = 0  # number of bytes that were dropped after the queue was full
    dropped_ns: int = 0  # time of the first dropped byte
    line_open: bool = False


class AttachedClientState(NamedTuple):
    """The state of an attached client."""

    connection: int
    streams: tuple[int, ...]
    stdin: bool
    closing: bool = False
    queue: tuple[bytes, ...] = ()  # packets that the client has not received yet


class StdioState(NamedTuple):
    """The state of a container's stdio. A descriptor of -1 means that there is none."""

    outputs: tuple[tuple[int, int], ...] = ()  # pairs of a stream and its descriptor
    terminal: int = -1
    input: int = -1
    input_queue: bytes = b""
    close_input_at_end: bool = False
    input_ending: bool = False
    viewers: tuple[AttachedClientState, ...] = ()
    waiting_log: BufferedLog | None = None


class ProcessState(NamedTuple):
    pid: int
    pidfd: int
    mine: bool = True  # False: its parent is another process, not this shim process


class ContainerState(NamedTuple):
    id: str
    record: ProcessRecord
    cgroup: str
    own_pids: bool
    stdio: StdioState
    # None: the container has ended, and the daemon has not confirmed that yet.
    process: ProcessState | None = None
    execs: tuple[tuple[str, ProcessState], ...] = ()
    log: LogSettings | None = None
    runtime: str = ""
    oom: tuple[int, ...] = ()
    oom_count: int = 0
    oom_told: bool = False


class ShimState(NamedTuple):
    run_dir: str
    directory: str  # the directory that has the containers' directories
    cgroup_root: str
    open_files: int
    lock: int
    server: int  # the socket that daemons connect to
    # Whether orphans become children of the shim process, because another OCI runtime was used.
    subreaper: bool = False
    containers: tuple[ContainerState, ...] = ()


def encode(state: ShimState) -> bytes:
    """Return the `state` of the shim process as JSON. Does no I/O."""
    fields = {"version": VERSION, **_plain(state)}
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def _plain(value: Any) -> Any:
    """Convert a value for JSON.

    Named tuples become objects, and bytes become strings of the same length.
    """
    if isinstance(value, bytes):
        return value.decode("latin-1")
    if isinstance(value, tuple):
        if hasattr(value, "_asdict"):
            return {name: _plain(field) for name, field in value._asdict().items()}
        return [_plain(item) for item in value]
    return value


def decode(data: bytes) -> ShimState:
    """Return the state of the shim process (the parent of all containers) from its JSON text.

    Does no I/O. `encode` has written the text, perhaps in another release.
    Raises UnknownVersion, or ValueError if the text has another format.
    """
    try:
        fields = json.loads(data)
        version = fields["version"]
        if version > VERSION:
            raise UnknownVersion(
                f"the shim's state has version {version}, and this release knows {VERSION}"
            )
        state: ShimState = _read(ShimState, fields)
    except (LookupError, TypeError, RecursionError) as error:
        raise ValueError(f"the shim's state has an unknown format: {error!r}") from error
    return state


def _read(kind: Any, value: Any) -> Any:
    """Undo `_plain` for a value of the type `kind`. Raises TypeError, ValueError.

    Each type is checked, because a state that is refused now leaves the old code running. An error
    after the change would end the shim process.
    """
    parts = get_args(kind)
    if type(None) in parts:
        return None if value is None else _read(parts[0], value)
    if parts:
        items = _read(list, value)
        kinds = parts[:1] * len(items) if parts[-1] is ... else parts
        return tuple(_read(*pair) for pair in zip(kinds, items, strict=True))
    if kind is bytes:
        return _read(str, value).encode("latin-1")
    if issubclass(kind, tuple):
        fields, known = _read(dict, value), kind.__annotations__
        return kind(**{name: _read(known[name], fields[name]) for name in known if name in fields})
    if not isinstance(value, int if kind is bool else kind):
        raise TypeError(f"{value!r:.80} is no {kind.__name__}")
    return value


def inherited_fds(state: ShimState) -> list[int]:
    """Return the descriptors that must stay open when the code of the shim process is replaced.

    Does no I/O.
    """
    found = [state.lock, state.server]
    for container in state.containers:
        stdio = container.stdio
        found += [stdio.terminal, stdio.input, *container.oom]
        found += [fd for _, fd in stdio.outputs]
        found += [viewer.connection for viewer in stdio.viewers]
        found += [process.pidfd for _, process in container.execs]
        found += [container.process.pidfd] if container.process is not None else []
    return sorted({fd for fd in found if fd >= 0})
