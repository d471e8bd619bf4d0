"""A certificate authority and a DNS server for a lab: Debian's pebble, on the lab's switch."""

import contextlib
import json
import operator
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster

_ASK = """
import ssl, sys, urllib.request as web
https = web.HTTPSHandler(context=ssl.create_default_context(cafile=sys.argv[1]))
opener = web.build_opener(web.ProxyHandler({}), https)
print(opener.open(sys.argv[2], sys.argv[3].encode() or None).read().decode())
"""
# By default, pebble pauses and refuses requests at random.
_STEADY = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}


class Pebble:
    """Keeps its files in `directory`. `ca_file` has the certificate of its own HTTPS server."""

    def __init__(self, *, cluster: Cluster, directory: Path, lifetime_s: int) -> None:
        self._cluster = cluster
        self._directory = directory
        self._lifetime_s = lifetime_s
        self.address = str(cluster.switch.address.ip)  # on port 80, a stranger's server answers
        self.url = f"https://{self.address}:14000/dir"
        self.ca_file = str(directory / "ca.pem")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run both servers, and let all machines use this DNS server."""
        pem = routes.certificate(self.address).decode()
        self._write("ca.pem", pem.partition("-----BEGIN PRIVATE")[0])
        config = {
            "listenAddress": ":14000",
            "managementListenAddress": ":15000",
            "certificate": self.ca_file,
            "privateKey": self._write("key.pem", pem),
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": self._lifetime_s,
        }
        path = self._write("pebble.json", json.dumps({"pebble": config}))
        dns = ["pebble-challtestsrv", f"-dns01={self.address}:53", "-http01=:80", "-https01="]
        dns += ["-tlsalpn01=", "-defaultIPv4=", "-defaultIPv6="]
        authority = ["env", *map("=".join, _STEADY.items()), "pebble", f"-config={path}"]
        authority += [f"-dnsserver={self.address}:53"]
        etc = {"resolv.conf": f"nameserver {self.address}\n", "nsswitch.conf": "hosts: files dns\n"}
        for name, text in etc.items():
            source = self._cluster.directory / name  # machines need not see pebble's directory
            source.write_text(text)
            self._cluster.each(operator.methodcaller("replace_file", f"/etc/{name}", str(source)))
        with self._server("dns", dns), self._server("pebble", authority):
            wait_until(lambda: bool(self.root() and self._ask(self.url)), "pebble answers", 60)
            harmless = f"http://{self.address}:8055/clear-a", '{"host": "none.test"}'
            wait_until(lambda: bool(self._ask(*harmless)), "its DNS server answers", 60)
            yield

    def point(self, host: str, *addresses: str) -> None:
        """Replace the A records of `host`."""
        records = json.dumps({"host": host, "addresses": addresses})
        for action in ("clear-a", "add-a"):
            self._ask(f"http://{self.address}:8055/{action}", records)

    def root(self) -> str:
        """Return the root of the certificates that pebble issues."""
        return self._ask(f"https://{self.address}:15000/roots/0")

    def log(self) -> str:
        return (self._directory / "pebble.log").read_text()

    def _ask(self, url: str, body: str = "") -> str:
        command = sys.executable, "-I", "-S", "-c", _ASK, self.ca_file, url, body
        return self._cluster.switch.run(command).stdout.decode()

    def _write(self, name: str, text: str) -> str:
        (self._directory / name).write_text(text)
        return str(self._directory / name)

    @contextlib.contextmanager
    def _server(self, name: str, command: list[str]) -> Iterator[None]:
        switch, pid = self._cluster.switch, self._directory / f"{name}.pid"
        noted = ["sh", "-c", 'echo $$ >"$0"; exec "$@"', str(pid), *command]
        with (
            (self._directory / f"{name}.log").open("wb") as log,
            switch.popen(noted, stdout=log, stderr=subprocess.STDOUT),
        ):
            try:
                yield
            finally:  # the id counts inside the switch
                wait_until(lambda: pid.exists() and pid.stat().st_size > 0, f"{name} starts", 60)
                switch.run(["sh", "-c", 'kill -9 "$(cat "$0")"', str(pid)], check=False)
