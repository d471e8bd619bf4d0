"""Tests when published ports also use IPv6, and kernels that do not support it."""

import errno
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.protocol.endpoint_table import NetworkChange, Peer, PublishedPort, ServiceEntry
from worker.network import ipv6_forwarding
from worker.network.controller.ingress_ipv6 import IngressIPv6
from worker.network.endpoint_table import EndpointTable
from worker.network.host_sysctls import HostSysctls
from worker.network.ingress.nat_table import TableAndLinkNames
from worker.network.netlink.connection import NetlinkError

POOL = "10.192.0.0/10"
WEB = ServiceEntry(
    service_id="s", name="web", ports=(PublishedPort(protocol="tcp", published=80, target=80),)
)
WITHOUT_PORTS = ServiceEntry(service_id="s", name="web")


class RefusingKernel:
    """A kernel that refuses all requests."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.asked = 0

    def _refuse(self, *_: Any) -> Any:
        self.asked += 1
        raise NetlinkError(self.number)

    send = dump = query = _refuse


def make_ingress(kernel: RefusingKernel) -> IngressIPv6:
    names = TableAndLinkNames("shoal0", "shoal0", "shoal0-ing")
    boxes = SimpleNamespace(records={})
    return IngressIPv6(
        home=cast(Any, kernel),
        names=names,
        table=cast(Any, None),
        published=cast(Any, None),
        sandboxes=cast(Any, boxes),
        settings=HostSysctls(),
    )


def table(service: ServiceEntry, *addresses: str) -> EndpointTable:
    found = EndpointTable()
    peer = Peer(node_id="n1", index=1, address="192.0.2.1")
    if addresses:
        peer = Peer(node_id="n1", index=1, address="192.0.2.1", ipv6=addresses)
    found.apply(NetworkChange(puts=(peer, service)))
    return found


@pytest.fixture(autouse=True)
def no_sysctls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ipv6_forwarding, "enable_ipv6", lambda link: None)


def test_ipv6_ingress_needs_published_ports_and_ipv6_addresses() -> None:
    """Without them, the kernel gets no requests."""
    kernel = RefusingKernel(errno.EOPNOTSUPP)
    for known in (table(WEB), table(WITHOUT_PORTS, "2001:db8::1")):
        assert not make_ingress(kernel).reconcile(known, [2], POOL, 1, writes_nodes=True)
    assert kernel.asked == 0


def test_ipv6_ingress_is_retried_unless_the_kernel_cannot_do_it() -> None:
    kernel, known = RefusingKernel(errno.EOPNOTSUPP), table(WEB, "2001:db8::1")
    tried = make_ingress(kernel)
    assert not tried.reconcile(known, [2], POOL, 1, writes_nodes=True)
    asked = kernel.asked
    assert asked
    assert not tried.reconcile(known, [2], POOL, 1, writes_nodes=True)
    assert kernel.asked == asked
    again = make_ingress(RefusingKernel(errno.ENOBUFS))
    for _ in range(2):
        with pytest.raises(NetlinkError):
            again.reconcile(known, [2], POOL, 1, writes_nodes=True)


@pytest.mark.parametrize(("index", "warnings"), [(1, 1), (2, 0)])
def test_a_node_warns_if_ports_stay_closed_at_its_ipv6_address(index: int, warnings: int) -> None:
    ingress = make_ingress(RefusingKernel(errno.EOPNOTSUPP))
    ingress.reconcile(table(WEB, "2001:db8::1"), [], POOL, index, writes_nodes=True)
    assert len(ingress.warnings) == warnings
    ingress.reconcile(table(WITHOUT_PORTS, "2001:db8::1"), [], POOL, index, writes_nodes=True)
    assert not ingress.warnings
