"""Plays one HAProxy: it reads the daemon's real files and commands, and chooses a request's server.

It has no TLS, and no rules for passwords, limits, cookies or maintenance pages.
"""

import collections
from pathlib import Path

from worker.proxy import statistics
from worker.proxy.haproxy_config import CONFIG

_CERTIFICATE_ANSWERS = {"new": "New empty certificate", "set": "Transaction", "del": "deleted"}


class HAProxy:
    def __init__(self, files: Path) -> None:
        self._files = files
        self._reloads = 0
        self._load()

    def _load(self) -> None:
        self._servers: dict[str, list[str]] = {}  # the enabled ones, by backend
        self._responses = collections.Counter[tuple[str, str]]()  # by backend and class
        for line in (self._files / CONFIG).read_text().splitlines():
            match line.split():
                case ["description", token]:
                    self._token = token
                case ["backend", backend, *_]:
                    servers = self._servers[backend] = []
                case ["server", name, *_]:
                    servers.append(name)
        self._added = {f"{at}/{name}" for at, names in self._servers.items() for name in names}
        self.maps = {
            path.stem: dict(line.partition(" ")[::2] for line in path.read_text().splitlines())
            for path in self._files.glob("*.map")
        }

    def find_backend(self, host: str, path: str) -> str:
        """Return the backend of the longest route that matches, or ""."""
        for name, domain in (("routes", host), ("wildcard-routes", host.partition(".")[2])):
            if keys := [key for key in self.maps[name] if f"{domain}{path}/".startswith(key)]:
                return self.maps[name][max(keys, key=len)]
        return ""

    def next_servers(self, backend: str) -> list[str]:
        """Return the servers in the order in which the next request tries them."""
        servers = self._servers[backend]
        self._servers[backend] = servers[1:] + servers[:1]
        return servers

    def count(self, backend: str, status: int, times: int) -> None:
        self._responses[backend, f"{status // 100}xx"] += times

    def run_command(self, text: str) -> str:
        match text.replace(" <<\n", " ").split():
            case ["show", "stat", _, "4", _]:  # Requests take no time, so no server is busy.
                pass
            case ["show", subject, *_]:
                return self._show(subject)
            case ["reload"]:
                self._reloads += 1
                self._load()
            case ["add" | "set", "map", path, key, value]:
                self.maps[Path(path).stem][key] = value
            case ["del", "map", path, key]:
                del self.maps[Path(path).stem][key]
            case [verb, "server", server, *_]:
                return self._change_server(verb, server)
            case [verb, "ssl", *_]:
                return _CERTIFICATE_ANSWERS.get(verb, "Success!")
            case ["enable", "dynamic-cookie", *_]:
                pass
            case _:
                raise NotImplementedError(f"the simulated HAProxy has no command {text!r}")
        return ""

    def _change_server(self, verb: str, server: str) -> str:
        backend, _, name = server.partition("/")
        assert (server in self._added) == (verb != "add"), f"HAProxy cannot {verb} {server}"
        if verb == "add":
            self._added.add(server)
        elif verb == "del":  # as releases up to 0.8.0 do
            self._added.remove(server)
        elif verb == "enable":
            self._servers[backend].append(name)
        elif verb == "disable":
            self._servers[backend].remove(name)
        return {"add": "New server registered.", "del": "Server deleted."}.get(verb, "")

    def _show(self, subject: str) -> str:
        if subject == "info":
            return f"description: {self._token}"
        if subject == "proc":  # Requests take no time, so no worker has sessions to list.
            return f"1 master {self._reloads}"
        rows = ["# pxname," + ",".join(f"hrsp_{kind}" for kind in statistics.CLASSES)]
        for backend in (*self.maps["routes"].values(), *self.maps["wildcard-routes"].values()):
            counts = [str(self._responses[backend, kind]) for kind in statistics.CLASSES]
            rows.append(",".join([backend, *counts]))
        return "\n".join(rows)
