"""Reads the machine's resolv.conf, and makes those of containers from it, by Docker's rules."""

import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from worker.network.model import SandboxSpec
from worker.network.sandbox.nft_rules import RESOLVER

_NDOTS = re.compile(r"ndots:[0-9]+")

_STUB = "127.0.0.53"
_BEHIND_STUB = Path("/run/systemd/resolve/resolv.conf")


class ResolvConf(NamedTuple):
    """The content of a resolv.conf. `others`: whole lines of other kinds, such as `sortlist`."""

    servers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    others: tuple[str, ...] = ()


def parse_resolv_conf(text: str) -> ResolvConf:
    """Return the content of a resolv.conf. The last `search` counts, and `options` add up."""
    servers: list[str] = []
    search: list[str] = []
    options: list[str] = []
    others: list[str] = []
    for line in text.splitlines():
        match line.split():
            case ["nameserver", server, *_]:
                with suppress(ValueError):
                    servers.append(str(ip_address(server)))
            case ["search" | "domain", *domains]:
                search = domains or search
            case ["options", *more]:
                options += more
            case [first, _, *_] if first[0] not in "#;":
                others.append(line)
    return ResolvConf(tuple(servers), tuple(search), tuple(options), tuple(others))


def render_for_sandbox(spec: SandboxSpec, machine: str, *, has_names: bool) -> str:
    """Return /etc/resolv.conf for a sandbox. `machine`: the text of the machine's file.

    `has_names`: whether the sandbox can resolve names of services or containers.
    """
    private = spec.mode == "private"
    if not (private or spec.dns_servers or spec.dns_search or spec.dns_options):
        return machine
    found = parse_resolv_conf(machine)
    servers = (RESOLVER,) if private else spec.dns_servers or found.servers
    search = [domain for domain in spec.dns_search or found.search if domain != "."]
    options = spec.dns_options or found.options
    if private and has_names:
        options = _with_ndots(options)
    lines = [f"nameserver {server}" for server in servers]
    for word, values in (("search", search), ("options", options)):
        if values:
            lines.append(" ".join((word, *values)))
    return "".join(f"{line}\n" for line in (*lines, *found.others))


def _with_ndots(options: Sequence[str]) -> tuple[str, ...]:
    """Return `options` with `ndots:0`, unless they have a valid `ndots`.

    Without it, `db` would be a machine in a search domain rather than the service. It is not for
    all sandboxes, because it makes musl ignore the search domains.
    """
    kept = [one for one in options if one.partition(":")[0] != "ndots" or _NDOTS.fullmatch(one)]
    return tuple(kept) if any(map(_NDOTS.fullmatch, kept)) else (*kept, "ndots:0")


class HostResolvConf:
    """The DNS settings of this machine, from its resolv.conf.

    The file is read again when it changes. `override`: servers to use instead of those in the file.
    """

    def __init__(self, path: Path, override: Sequence[str] = ()) -> None:
        self._path = path
        self._override = tuple(override)
        self._stamp: tuple[int, ...] = ()
        self._text = ""

    @property
    def text(self) -> str:
        """Return the content of resolv.conf; "" if it cannot be read."""
        try:
            # The time alone misses a link to another file, and two writes in one tick of the clock.
            status = self._path.stat()
            stamp = status.st_ino, status.st_size, status.st_ctime_ns
            if stamp != self._stamp:
                self._text = self._path.read_text(errors="replace")
                self._stamp = stamp
        except OSError:
            self._text, self._stamp = "", ()
        return self._text

    @property
    def servers(self) -> tuple[str, ...]:
        """Return the addresses of the DNS servers to ask."""
        return self._override or parse_resolv_conf(self.text).servers

    @property
    def real_servers(self) -> tuple[str, ...]:
        """Return `servers`, with the stub of systemd-resolved replaced by those that it asks."""
        servers = self.servers
        if _STUB not in servers:
            return servers
        others = (server for server in servers if server != _STUB)
        return (*others, *HostResolvConf(_BEHIND_STUB).servers)
