"""Writes a container's /etc/hosts, /etc/hostname and /etc/resolv.conf."""

import os
from pathlib import Path

from common.errors import Invalid
from worker.engine.config.container_settings import HOST_GATEWAY
from worker.engine.model.container import Container
from worker.network.model import Sandbox

FILES = ("hosts", "hostname", "resolv.conf")


def write(directory: Path, container: Container, sandbox: Sandbox) -> None:
    """Write a container's hosts, hostname and resolv.conf. Raises OSError, Invalid.

    The files are mounted into the container from there. This function blocks: call it in a thread.
    """
    texts = {
        "hosts": render_hosts(container, sandbox),
        "resolv.conf": sandbox.resolv_conf,
        "hostname": f"{container.config.hostname}\n",
    }
    for name, text in texts.items():
        with open(f"{directory}/{name}", "wb") as file:
            # Set the file's mode here, because it must not depend on the daemon's umask.
            os.fchmod(file.fileno(), 0o644)
            file.write(text.encode())


def write_hosts(directory: Path, container: Container, sandbox: Sandbox) -> None:
    """Update the hosts file after a change of the container's addresses. Raises OSError, Invalid.

    This function blocks: call it in a thread.
    """
    (directory / "hosts").write_text(render_hosts(container, sandbox))


def render_hosts(container: Container, sandbox: Sandbox) -> str:
    """Return the contents of the hosts file. Raises Invalid."""
    more = render_extra_hosts(
        container.host_config.extra_hosts or (), host_gateway_address(sandbox)
    )
    return sandbox.hosts + more


def host_gateway_address(sandbox: Sandbox) -> str:
    """Return the address by which the container reaches its node.

    This address replaces `host-gateway` in --add-host. If no network of the container has a
    gateway, it is the node's address on its own bridge, as in Docker.
    """
    if not sandbox.netns:
        return "127.0.0.1"  # the container uses the machine's own network
    ways = [link.gateway for link in sandbox.interfaces] + [
        link.gateway6 for link in sandbox.interfaces
    ]
    return next(filter(None, ways), sandbox.node_gateway)


def render_extra_hosts(entries: tuple[str, ...], node: str) -> str:
    """Return entries such as `name:address` as lines of a hosts file. Raises Invalid.

    `node` is the address that replaces the word `host-gateway`.
    """
    lines = []
    for entry in entries:
        name, _, address = entry.partition(":")
        if address == HOST_GATEWAY:
            address = node
        if not address:
            raise Invalid(f"HostConfig.ExtraHosts: {entry!r}: this network has no gateway")
        lines.append(f"{address}\t{name}\n")
    return "".join(lines)
