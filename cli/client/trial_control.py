"""Talks to the supervisor of the trial cluster of `shoal dev`."""

import json
import socket
from typing import Any

from cli.client.errors import CliError
from common import trial_cluster

_STATUS_S = 120


def ask(action: str, **fields: object) -> dict[str, Any] | None:
    """Return the machines and ports after `action`, or None if the trial cluster does not run."""
    directory = trial_cluster.directory()
    with socket.socket(socket.AF_UNIX) as connection:
        if action == "status":  # the supervisor limits each step of the other actions
            connection.settimeout(_STATUS_S)
        try:
            connection.connect(f"{directory}/{trial_cluster.CONTROL_SOCKET}")
        except (FileNotFoundError, ConnectionRefusedError):
            return None
        connection.sendall(json.dumps({"Action": action, **fields}).encode() + b"\n")
        with connection.makefile("rb") as reader:
            line = reader.readline()
    if not line:
        raise CliError(f"the trial cluster gave no answer; see {directory}/{trial_cluster.LOG}")
    answer: dict[str, Any] = json.loads(line)
    if "Error" in answer:
        raise CliError(answer["Error"])
    return answer
