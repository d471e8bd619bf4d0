"""Counts the netlink requests of frequent network changes, which decide how long these take."""

from collections.abc import Iterable

import msgspec
import pytest

from common.protocol.endpoint_table import OverlayEndpoint, ServiceEntry
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, mac_of, spec
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NetlinkSocket

pytestmark = pytest.mark.root


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the number of messages of each request."""
    found, send = list[int](), NetlinkSocket._exchange

    def counted(
        channel: NetlinkSocket, messages: Iterable[Message], transaction: bool = False
    ) -> object:
        messages = list(messages)
        found.append(len(messages))
        return send(channel, messages, transaction)

    monkeypatch.setattr(NetlinkSocket, "_exchange", counted)
    return found


async def test_new_sandboxes_and_changed_tasks_need_few_netlink_requests(
    make_lab: MakeLab, requests: list[int]
) -> None:
    """The service has 30 tasks, all on one node."""
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    entry = ServiceEntry(service_id="svc", name="web", vips={NETWORK.id: "10.0.1.2"})
    tasks = [
        OverlayEndpoint(
            task_id=f"t{number}",
            network_id=NETWORK.id,
            node_id="n1",
            address=f"10.0.1.{number}",
            mac=mac_of(f"10.0.1.{number}"),
            service_id="svc",
            active=True,
        )
        for number in range(10, 40)
    ]
    await lab.put(NETWORK, entry, *tasks)
    for task in tasks:
        requests.clear()
        await node.networks.open_sandbox(spec(task.task_id, task.address))
        assert len(requests) <= 17  # the first sandbox also creates the overlay
        assert sum(requests) <= 80
    for active in (False, True):
        requests.clear()
        await lab.put(msgspec.structs.replace(tasks[3], active=active))
        assert len(requests) <= len(tasks) + 1  # one for each sandbox, and one for the node
