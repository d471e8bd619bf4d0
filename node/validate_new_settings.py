"""Checks new settings while the daemon still runs with the old ones."""

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from common.clock import SystemClock
from common.config import DaemonConfig, load_config
from common.errors import Invalid, ShoalError
from node.daemon_directories import daemon_lock, make_directories
from node.host.address import (
    bind_tcp,
    machine_interfaces,
    resolve_advertise_addr,
    resolve_listen_addr,
    split_host_port,
)
from node.listeners.api_sockets import TCP, UNIX, open_sockets, parse_tcp_url
from node.listeners.tls_transport import server_ssl_context
from node.worker import Worker
from worker.engine import userns_probe
from worker.engine.config import userns_remap


class _Port(NamedTuple):
    """A TCP address at which a daemon listens, and the setting that says so."""

    setting: str
    host: str
    port: int

    def overlaps(self, other: "_Port") -> bool:
        """Whether only one of the two addresses can be in use at a time."""
        hosts = {each or "0.0.0.0" for each in (self.host, other.host)}
        return self.port == other.port and (len(hosts) == 1 or "0.0.0.0" in hosts)


def check_new_settings(
    new: dict[str, Any],
    old: dict[str, Any],
    unix_sockets: list[str],
    cluster_listener: str,
    access_listener: str = "",
) -> None:
    """Raise Invalid if the daemon could not start with the settings `new`.

    The daemon still runs with the settings `old`. It listens at `unix_sockets` (unix://PATH) and,
    if it is in a cluster, at `cluster_listener` and `access_listener` (HOST:PORT, or "").

    Call this in a separate process, because it changes the umask for a moment.
    """
    try:
        _check(
            load_config(None, new),
            load_config(None, old),
            unix_sockets,
            cluster_listener,
            access_listener,
        )
    except ShoalError as error:
        raise Invalid(str(error)) from error


def _check(
    new: DaemonConfig,
    old: DaemonConfig,
    unix_sockets: list[str],
    cluster_listener: str,
    access_listener: str,
) -> None:
    make_directories(new)
    if new.state_dir.resolve() != old.state_dir.resolve():
        with daemon_lock(new.state_dir):
            pass
    server_ssl_context(new)
    Worker(new, SystemClock(), random.Random())  # checks settings, but does not start anything
    uids, gids = userns_remap.load_mapping(new.userns_remap).ranges
    if uids:
        userns_probe.check_idmapped_overlay(str(new.state_dir), uids, gids)
    opened_before = {_real_path(host) for host in (*old.api_hosts, *unix_sockets)}
    for host in new.api_hosts:
        if not host.startswith(TCP) and _real_path(host) not in opened_before:
            (opened,) = open_sockets((host,), new.socket_group)
            Path(opened.getsockname()).unlink(missing_ok=True)
            opened.close()
    if cluster_listener:
        _check_own_addresses(new, old)
    before = list(_ports(old, cluster_listener))
    if cluster_listener and new.listen_addr and new.listen_addr != old.listen_addr:
        host, port = resolve_listen_addr(new.listen_addr, new.listen_port, machine_interfaces())
        cluster_listener = f"{host}:{port}"
    wanted = list(_ports(new, cluster_listener))
    if access_listener:
        access = _Port("access_addr", *split_host_port(access_listener, 1, "access_addr"))
        # With TLS, an address in `hosts` serves the certificates of `shoal access`, too.
        if new.tlsverify and any(one.setting == "hosts" and one.overlaps(access) for one in wanted):
            before.append(access)
    _check_ports(wanted, before)
    if new.access_addr != old.access_addr:
        try:
            bind_tcp(resolve_listen_addr(new.access_addr, 1, machine_interfaces())[0], 0).close()
        except Invalid as error:
            raise Invalid(f"access_addr: {error}") from error


def _check_own_addresses(new: DaemonConfig, old: DaemonConfig) -> None:
    """Raise Invalid if a changed setting names no address at which others could reach the node."""
    for name in ("advertise_addr", "data_path_addr"):
        if (given := getattr(new, name)) not in ("", getattr(old, name)):
            # An interface may have several addresses, of which the node keeps its present one.
            choices = [replace(one, addresses=one.addresses[:1]) for one in machine_interfaces()]
            resolve_advertise_addr(given, new.listen_port, choices, name)


def _real_path(host: str) -> str:
    """Return the path of `host` (unix://PATH) without symbolic links."""
    return os.path.realpath(host.removeprefix(UNIX))


def _ports(config: DaemonConfig, cluster_listener: str) -> Iterator[_Port]:
    """Yield the TCP addresses at which a daemon with the settings `config` listens."""
    from node.metrics.collector import DEFAULT_PORT

    for host in dict.fromkeys(config.api_hosts):
        if host.startswith(TCP):
            yield _Port("hosts", *parse_tcp_url(host, secure=config.tlsverify))
    if config.metrics_addr:
        yield _Port(
            "metrics_addr", *split_host_port(config.metrics_addr, DEFAULT_PORT, "metrics_addr")
        )
    if cluster_listener:
        yield _Port(
            "listen_addr", *split_host_port(cluster_listener, config.listen_port, "listen_addr")
        )


def _check_ports(wanted: list[_Port], before: list[_Port]) -> None:
    """Raise Invalid if one of the addresses `wanted` cannot be used.

    The running daemon will have left the addresses `before`.
    """
    with ExitStack() as stack:
        for number, each in enumerate(wanted):
            for other in wanted[:number]:
                if each.overlaps(other):
                    raise Invalid(
                        f"{each.setting} and {other.setting} both use port {each.port}; choose "
                        "another port for one of them"
                    )
            if each in before:  # the daemon waits for an address that is missing now
                continue
            # Port 0 stands for any free port: then only the address is checked.
            port = 0 if any(each.overlaps(other) for other in before) else each.port
            try:
                stack.enter_context(bind_tcp(each.host, port))
            except Invalid as error:
                raise Invalid(f"{each.setting}: {error}") from error
