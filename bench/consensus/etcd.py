"""Runs three members of etcd on loopback for `bench.consensus`, from Debian's `etcd-server`.

The members use mutual TLS among themselves. The client uses plain HTTP with JSON. etcd's own
gateway converts each request to gRPC, so the rates are lower than those of a gRPC client.
"""

import asyncio
import base64
import json
import os
import subprocess
import urllib.request
from collections.abc import Callable
from pathlib import Path

from bench.consensus.load import Load, load_over_http

READY_S = 15.0


class Etcd:
    """A cluster of etcd, which runs from `start` to `stop`."""

    def __init__(
        self, directory: Path, free_port: Callable[[], int], credentials: list[Path]
    ) -> None:
        """Prepare the cluster.

        `credentials` are PEM files: a root certificate, and a certificate for localhost with its
        key.
        """
        self._directory = directory
        self._credentials = [str(path) for path in credentials]
        self._peers = [free_port() for _ in range(3)]
        self._clients = [free_port() for _ in range(3)]
        self._processes: list[subprocess.Popen[bytes]] = []
        self._leader = 0

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    async def start(self) -> None:
        """Start the cluster. Raises OSError if etcd is not installed or does not become ready."""
        self._directory.mkdir()
        members = ",".join(f"m{i}=https://localhost:{port}" for i, port in enumerate(self._peers))
        for number in range(3):
            self._processes.append(self._spawn(number, members))
        try:
            async with asyncio.timeout(READY_S):
                # etcd does not announce when it is ready, so ask it repeatedly.
                while not await asyncio.to_thread(self._find_leader):  # noqa: ASYNC110, TID251
                    await asyncio.sleep(0.05)
        except TimeoutError as error:
            log = (self._directory / "m0.log").read_text()[-500:]
            raise OSError(f"etcd does not get ready; the end of its log: {log}") from error

    async def load(self, load: Load) -> dict[str, float]:
        return await load_over_http(self._clients[self._leader], "/v3/kv/put", _put, load)

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        self._processes.clear()

    def _spawn(self, number: int, members: str) -> subprocess.Popen[bytes]:
        root, certificate, key = self._credentials
        client = f"http://127.0.0.1:{self._clients[number]}"
        peer = self._peers[number]
        options = {
            "name": f"m{number}",
            "data-dir": str(self._directory / f"m{number}"),
            "listen-peer-urls": f"https://127.0.0.1:{peer}",
            "initial-advertise-peer-urls": f"https://localhost:{peer}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "initial-cluster": members,
            "initial-cluster-state": "new",
            "peer-trusted-ca-file": root,
            "peer-cert-file": certificate,
            "peer-key-file": key,
            "peer-client-cert-auth": "true",
            "logger": "zap",
            "log-level": "warn",
        }
        with (self._directory / f"m{number}.log").open("wb") as log:
            return subprocess.Popen(
                # `setpriv` ends etcd together with the benchmark
                [
                    "setpriv",
                    "--pdeathsig",
                    "KILL",
                    "etcd",
                    *(f"--{name}={value}" for name, value in options.items()),
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={"PATH": os.environ["PATH"]},  # ETCD_* would conflict with the flags
            )

    def _find_leader(self) -> bool:
        """Find the leader. Return whether all members of etcd answer and agree on it."""
        leaders = set()
        for number, port in enumerate(self._clients):
            url = f"http://127.0.0.1:{port}/v3/maintenance/status"
            try:
                with urllib.request.urlopen(url, b"{}", timeout=1) as answer:
                    status = json.load(answer)
            except OSError:
                return False
            leaders.add(status.get("leader", "0"))
            if status["header"]["member_id"] == status.get("leader"):
                self._leader = number
        return len(leaders) == 1 and leaders != {"0"}


def _put(key: str, value: str) -> bytes:
    encoded = base64.b64encode(value.encode()).decode()
    return json.dumps({"key": base64.b64encode(key.encode()).decode(), "value": encoded}).encode()
