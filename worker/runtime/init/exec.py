"""Finds and executes the program of a child. If this fails, reports the reason through a pipe."""

import contextlib
import errno
import os
import stat
from typing import NamedTuple, NoReturn

TRIAL_S = 20  # a trial of a start (`trial.py`) is killed after this many seconds
VERDICT = 0  # code of a trial's report about the container; with others, the trial has failed


class StartFailure(NamedTuple):
    """The reason why a process did not start.

    `code` is Docker's exit code for it: 126, 127 or 128.
    """

    code: int
    message: str


class NotExecutable(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


def parse_failure(report: bytes) -> StartFailure | None:
    """Return the failure in a child's report, or None if it is empty, as after a success."""
    if not report:
        return None
    code, _, message = report.partition(b"\0")
    return StartFailure(int(code), message.decode(errors="replace"))


def find_executable(name: str, path: str) -> str:
    """Return the path of the program `name`, as a shell with the given PATH would find it.

    Raises NotExecutable, with the code 127 if it is missing, and 126 if it cannot be executed.
    """
    if "/" in name:
        _check_executable(name, name)
        return name
    refused = None
    for directory in path.split(":"):
        candidate = f"{directory or '.'}/{name}"
        try:
            _check_executable(candidate, name)
        except NotExecutable as error:
            refused = error if error.code == 126 else refused
        else:
            return candidate
    raise refused or NotExecutable(127, f'exec: "{name}": executable file not found in $PATH')


def _check_executable(path: str, name: str) -> None:
    try:
        mode = os.stat(path).st_mode
    except PermissionError:
        raise NotExecutable(126, f'exec: "{name}": permission denied') from None
    except OSError as error:
        if error.errno in (errno.EIO, errno.ENOMEM):  # the program may be there
            raise
        text = f'exec: "{name}": stat {path}: no such file or directory'
        raise NotExecutable(127, text) from None
    if stat.S_ISDIR(mode):
        raise NotExecutable(126, f'exec: "{name}": is a directory')
    if not mode & 0o111:
        raise NotExecutable(126, f'exec: "{name}": permission denied')


def execute(path: str, args: tuple[str, ...], environment: dict[str, str]) -> NoReturn:
    try:
        os.execve(path, args, environment)
    except FileNotFoundError:
        text = f"exec {path}: no such file or directory (is its interpreter in the image?)"
        raise NotExecutable(127, text) from None
    except OSError as error:
        code = 126 if error.errno in (errno.EACCES, errno.ENOEXEC, errno.EPERM) else 128
        text = (error.strerror or "").lower()
        raise NotExecutable(code, f"exec {path}: {text}") from None


def report_failure(report: int, code: int, message: str) -> None:
    with contextlib.suppress(OSError):
        os.write(report, f"{code}\0{message}".encode(errors="replace")[:4000])
