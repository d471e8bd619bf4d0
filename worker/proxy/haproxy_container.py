"""Turns the task of a proxy into a container, with the node's own `haproxy` or a named image."""

import os
from pathlib import Path

from msgspec.structs import replace

from common.errors import NotFound
from common.host import haproxy
from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount
from common.model.proxy_network import NODE_HAPROXY
from common.reason_codes import Reason
from worker.proxy.haproxy_config import CONFIG
from worker.proxy.haproxy_state import DIRECTORY

# Whole directories, not single files: a reload then finds what the distribution has updated.
_SYSTEM = ("/usr", "/lib", "/lib64")


def haproxy_container_config(body: ContainerCreate, directory: Path) -> ContainerCreate:
    """Return `body` with HAProxy's command and files, which are in `directory`. Raises NotFound."""
    program = "haproxy"
    mounts = [
        _bind(directory / "files", f"{DIRECTORY}/files", read_only=True),
        _bind(directory / "sockets", f"{DIRECTORY}/sockets", read_only=False),
    ]
    if body.image == NODE_HAPROXY:
        program = haproxy.find_binary()
        if not program:
            raise NotFound(
                f"this node has no program haproxy; {haproxy.INSTALL}",
                reason=Reason.HAPROXY_MISSING,
            )
        mounts += (_bind(Path(at), at, read_only=True) for at in _SYSTEM if os.path.isdir(at))
    host = body.host_config or HostConfig()
    options = "-W", "-db", "-S", f"{DIRECTORY}/sockets/master,mode,600"
    return replace(
        body,
        entrypoint=(program,),
        cmd=(*options, "-f", f"{DIRECTORY}/files/{CONFIG}"),
        host_config=replace(host, mounts=(*(host.mounts or ()), *mounts)),
    )


def _bind(source: Path, target: str, *, read_only: bool) -> Mount:
    return Mount(type="bind", source=os.path.realpath(source), target=target, read_only=read_only)


def has_ipv6() -> bool:
    """Whether the kernel has IPv6. If not, HAProxy would fail to listen at such an address."""
    return os.path.exists("/proc/net/if_inet6")


def haproxy_fingerprint() -> tuple[int, ...]:
    """Return a value that changes when the node's HAProxy or any library is updated."""
    paths = filter(os.path.exists, (haproxy.find_binary(), "/etc/ld.so.cache"))
    return tuple(os.stat(path).st_mtime_ns for path in paths)
