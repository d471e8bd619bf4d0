"""Talks to the supervisor of the trial cluster of `shoal dev`."""

import json
import select
import socket
from typing import Any

from cli.client.errors import CliError
from common import trial_cluster

_STATUS_S = 120
_SILENCE_S = 30


def ask(action: str, **fields: object) -> dict[str, Any] | None:
    """Return the machines and ports after `action`, or None if the trial cluster does not run."""
    directory = trial_cluster.directory()
    path = f"{directory}/{trial_cluster.CONTROL_SOCKET}"
    try:
        line = _exchange(path, {"Action": action, **fields})
    except (FileNotFoundError, ConnectionRefusedError):
        return None
    except (TimeoutError, BlockingIOError):  # the latter if many connections wait already
        raise CliError("the trial cluster does not answer; `shoal dev stop` ends it") from None
    if not line:
        raise CliError(f"the trial cluster gave no answer; see {directory}/{trial_cluster.LOG}")
    answer: dict[str, Any] = json.loads(line)
    if "Error" in answer:
        raise CliError(answer["Error"])
    return answer


def _exchange(path: str, request: dict[str, object]) -> bytes:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_STATUS_S)
        connection.connect(path)
        connection.sendall(json.dumps(request).encode() + b"\n")
        # A change may take long. The supervisor limits each of its steps, unless it is frozen.
        if request["Action"] != "status":
            while not select.select([connection], [], [], _SILENCE_S)[0]:
                _check_alive(path)
        with connection.makefile("rb") as reader:
            return reader.readline()


def _check_alive(path: str) -> None:
    """Raise TimeoutError unless the supervisor closes an empty connection. That takes no lock."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_SILENCE_S)
        connection.connect(path)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
