"""Messages between managers and agents about a process that runs in a task's container.

    manager                                agent
      ExecRequest(task, command)  ──────►
      ExecInput(data) …           ──────►  ◄──────  ExecInputAck for each input
      ExecCredit                  ──────►  ◄──────  ExecOutput(stream, data) …
      ExecResize, ExecCancel      ──────►  ◄──────  ExecEnd(exit code, or why there is none)

`ExecInputAck` and `ExecCredit` each allow the other end to send one more message with data.
"""

import msgspec

from common.model.backups import Repository, Snapshot

CREDIT = 16  # number of output messages that may be sent before the first ExecCredit
INPUT_CREDIT = 16  # number of input messages that may be sent before the first ExecInputAck
PIECE = 32 * 1024  # maximum number of bytes in one message
COPY_PIECE = 4 * PIECE  # the same for the archives of copies
NODE_EXECS_MAX = 128  # maximum number of open requests on one node


class Download(msgspec.Struct, frozen=True, tag="download"):
    """The output is a tar of `path`, or of its target if it is a link."""

    path: str


class Upload(msgspec.Struct, frozen=True, tag="upload"):
    """The input is a tar of one file or directory, which is copied to `path`.

    The output comes first: /NAME if the copy has to be called NAME, or / if it keeps its name.
    """

    path: str
    is_directory: bool = False


class Tunnel(msgspec.Struct, frozen=True, tag="tunnel"):
    """Input and output are those of a TCP connection to a port of the task."""

    port: int


class BackupDownload(msgspec.Struct, frozen=True, tag="backup-download"):
    """The output is a tar of `path` in a snapshot. The request names no task."""

    repository: Repository
    snapshot: Snapshot
    path: str


class Signal(msgspec.Struct, frozen=True, tag="signal"):
    """The container's first process gets this signal. There is no input or output."""

    number: int


Transfer = Download | Upload | Tunnel


class ExecRequest(msgspec.Struct, frozen=True, kw_only=True, tag="exec"):
    """Run a command in the container of a task. `env` is added to the container's own variables.

    Without `command`, connect to the container's own process. This is only for the task of a run,
    which waits for it. An empty first output says that it is connected.
    """

    request_id: str
    task_id: str
    command: tuple[str, ...]
    env: tuple[str, ...] = ()
    user: str = ""
    workdir: str = ""
    tty: bool = False
    stdin: bool = False
    detach: bool = False
    privileged: bool = False
    size: tuple[int, int] | None = None  # rows and columns of the terminal
    # What the agent does itself, instead of a command
    transfer: Transfer | BackupDownload | Signal | None = None

    @property
    def max_chunk_size(self) -> int:
        """The maximum number of bytes in one message."""
        return PIECE if isinstance(self.transfer, Tunnel | None) else COPY_PIECE


class ExecInput(msgspec.Struct, frozen=True, kw_only=True, tag="exec-in"):
    """Data for the standard input of the process. Empty data means the end of the input."""

    request_id: str
    data: bytes = b""


class ExecCredit(msgspec.Struct, frozen=True, kw_only=True, tag="exec-credit"):
    """The reader has processed one output message, so the agent may send another one."""

    request_id: str


class ExecResize(msgspec.Struct, frozen=True, kw_only=True, tag="exec-size"):
    request_id: str
    rows: int
    columns: int


class ExecCancel(msgspec.Struct, frozen=True, kw_only=True, tag="exec-cancel"):
    """Nobody reads the output any more. The process continues to run."""

    request_id: str


class ExecOutput(msgspec.Struct, frozen=True, kw_only=True, tag="exec-out"):
    request_id: str
    stream: int  # 1: stdout, 2: stderr
    data: bytes


class ExecInputAck(msgspec.Struct, frozen=True, kw_only=True, tag="exec-taken"):
    """The process has got one input message, so the manager may send another one."""

    request_id: str


class ExecEnd(msgspec.Struct, frozen=True, kw_only=True, tag="exec-end"):
    """No more output follows, because the process has ended, is detached or was not started.

    `exit_code` is None for a detached process, and after an error, which is in `error`. If the
    program cannot be executed, `exit_code` is 126 or 127, as in a shell.
    """

    request_id: str
    exit_code: int | None = None
    error: str = ""


ToAgentExec = ExecRequest | ExecInput | ExecCredit | ExecResize | ExecCancel
FromAgentExec = ExecOutput | ExecInputAck | ExecEnd
