"""Runs a node's networks on a kernel that refuses a request."""

import errno
import random
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, cast

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from common.errors import Unavailable
from common.protocol.endpoint_table import NetworkChange, Peer, PublishedPort, ServiceEntry
from tests.support.fakes.fake_kernel import FakeKernel
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment
from worker.network.netlink.connection import NetlinkError
from worker.network.state_files import JsonFileStore

POOL, ADDRESS = "10.192.0.0/10", "192.0.2.1"
PORT = PublishedPort(protocol="tcp", published=80, target=80)
WEB = ServiceEntry(service_id="s", name="web", ports=(PORT,))
OTHER = Peer(node_id="other", index=7, address="192.0.2.7", ipv6=("2001:db8::7",))
PUBLISHED = NetworkChange(complete=True, puts=(OTHER, WEB))
ONE, TWO = (
    Attachment(network_id=letter * 64, network_name=name)
    for letter, name in (("a", "one"), ("b", "two"))
)


@asynccontextmanager
async def running_node(
    kernel: FakeKernel, directory: Path, *, joins: bool = True
) -> AsyncIterator[NetworkController]:
    """Start a node in a cluster with a published port; without `joins`, outside a cluster."""
    networks = NetworkController(
        DaemonConfig(state_dir=directory / "state", run_dir=directory / "run"),
        SystemClock(),
        random.Random(0),
        resolv_conf=Path("/dev/null"),
        machine=kernel.machine(ADDRESS),
    )
    await networks.open()
    if joins:
        await networks.join("node", 1, POOL, ADDRESS, 0)
        await networks.apply(PUBLISHED)
    yield networks
    await networks.close()


async def is_refused(
    kernel: FakeKernel, work: Coroutine[Any, Any, None], number: int, *, later: bool
) -> bool:
    """Run `work` while the kernel refuses request `number`. Return whether `work` got so far.

    With `later`, it also refuses all requests after that one.
    """
    asked = 0

    def may_refuse() -> None:
        nonlocal asked
        asked += 1
        if asked == number or (later and asked > number):
            raise NetlinkError(errno.ENOBUFS)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel, "may_refuse", may_refuse)
        try:
            await work
        except Unavailable:
            return True
    return asked >= number


async def join(networks: NetworkController) -> None:
    await networks.join("node", 2, POOL, ADDRESS, 0)


def reserved_addresses(networks: NetworkController) -> set[str]:
    """Return the addresses that no new container can get."""
    ipams = [networks._planner.node, *chain.from_iterable(networks.local._ipams.values())]
    return {str(address) for ipam in ipams if ipam is not None for address in ipam._taken}


def bridges(kernel: FakeKernel, networks: NetworkController) -> list[str]:
    """Return the bridges of users' networks on this machine."""
    links = kernel.namespace(cast(int, networks._namespace)).links.values()
    own = [link.name for link in links if link.kind == "bridge"]
    return [name for name in own if not name.startswith("shoal")]


@contextmanager
def full_disk() -> Iterator[None]:
    def refuse(*args: Any, **kwargs: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JsonFileStore, "put", refuse)
        patch.setattr(JsonFileStore, "remove", refuse)
        yield
