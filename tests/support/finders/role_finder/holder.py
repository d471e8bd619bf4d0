"""Sends requests with the certificate of a role, and reads whatever comes back."""

import contextlib
import http.client
import json
import ssl
import time
from collections.abc import Sequence
from pathlib import Path

from lab.api import patience
from lab.machine import Machine

QUIET_S = 0.3  # a stream such as /events has nothing more to say
WORK_S = 5  # a command, a build or a run that waits for a node


class Holder:
    """Somebody who has `role` for some stacks, and for the previews of blog."""

    def __init__(
        self,
        machine: Machine,
        role: str,
        directory: Path,
        stacks: Sequence[str] = ("shop",),
        name: str = "",
    ) -> None:
        name = name or f"{role}-{stacks[0]}"
        named = [*stacks, "blog-*"]  # the pattern must reach nothing of the stack blog
        made = machine.api.post("/shoal/access", {"Name": name, "Role": role, "Stacks": named})
        files = directory / name
        files.mkdir()
        for file, field in (("ca.pem", "CA"), ("cert.pem", "Certificate"), ("key.pem", "Key")):
            (files / file).write_text(made[field])
        self.environment = {  # for the command
            "DOCKER_HOST": f"tcp://{machine.ip}:{made['Port']}",
            "DOCKER_TLS_VERIFY": "1",
            "DOCKER_CERT_PATH": str(files),
        }
        self._address = machine.ip, made["Port"]
        self._tls = ssl.create_default_context(cadata=made["CA"])
        self._tls.load_cert_chain(files / "cert.pem", files / "key.pem")

    def send(self, method: str, target: str, body: object = None) -> tuple[int, str]:
        """Return the status, or 0 if none comes in time, and the headers and the body as text."""
        is_raw = body is None or isinstance(body, bytes)
        kind = "application/x-tar" if is_raw else "application/json"
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection = http.client.HTTPSConnection(*self._address, context=self._tls, timeout=60)
        status, text = 0, b""
        with contextlib.closing(connection):
            connection.request(method, target, data, {"Content-Type": kind} if data else {})
            stream = connection.sock
            stream.settimeout(WORK_S * patience())
            with contextlib.suppress(TimeoutError), connection.getresponse() as answer:
                status, text = answer.status, bytes(answer.headers)
                if method == "GET" and answer.length is None:
                    stream.settimeout(QUIET_S * patience())
                end = time.monotonic() + WORK_S * patience()
                while time.monotonic() < end and (piece := answer.read1()):
                    text += piece
        return status, text.decode(errors="replace")
