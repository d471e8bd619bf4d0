"""Tests which certificates the cluster's listener accepts."""

import datetime as dt

import pytest

from common.crypto import tls
from common.crypto.tls import MANAGER, WORKER, Credentials
from common.errors import Forbidden, NodeRemoved, ShoalError
from common.wire import rpc
from tests.unit.node.cluster_port import NOW, ROOT, credentials, listening, worker_listening

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize(
    ("own", "refusal"),
    [
        pytest.param(None, Forbidden, id="no certificate"),
        pytest.param(credentials("n1", WORKER, "d" * 25), Forbidden, id="another cluster's"),
        pytest.param(
            credentials("n1", WORKER, issued=NOW - dt.timedelta(days=91)), Forbidden, id="expired"
        ),
        pytest.param(
            credentials("n1", WORKER, issued=NOW + dt.timedelta(days=1)), Forbidden, id="too early"
        ),
        pytest.param(credentials("removed", WORKER), NodeRemoved, id="a removed node's"),
    ],
)
async def test_agents_without_a_valid_certificate_get_no_session(
    own: Credentials | None, refusal: type[ShoalError]
) -> None:
    """Heartbeats, assignments and statuses all need a session."""
    async with listening() as (address, managers):
        caller = rpc.Client(tls.client_context(ROOT[0], own))
        try:
            with pytest.raises(ShoalError) as refused:
                await caller.open_stream(address, "/session")
        finally:
            await caller.close()
        assert type(refused.value) is refusal
        assert managers.served == []


async def test_a_session_belongs_to_the_node_in_the_certificate() -> None:
    async with listening() as (address, managers):
        caller = rpc.Client(tls.client_context(ROOT[0], credentials("n1", WORKER)))
        stream = await caller.open_stream(address, "/session")
        assert await stream.receive() == b"welcome"
        await stream.close()
        await caller.close()
        assert managers.served == ["n1"]


@pytest.mark.parametrize(
    ("own", "status"),
    [
        pytest.param(None, 403, id="no certificate"),
        pytest.param(credentials("n1", WORKER, "d" * 25), 403, id="another cluster's"),
        pytest.param(
            credentials("n1", WORKER, issued=NOW - dt.timedelta(days=91)), 403, id="expired"
        ),
        pytest.param(credentials("n1", WORKER), 404, id="a node's"),
    ],
)
async def test_only_nodes_of_the_cluster_can_request_image_layers(
    own: Credentials | None, status: int
) -> None:
    async with worker_listening() as (address, _):
        caller = rpc.Client(tls.client_context(ROOT[0], own))
        with pytest.raises(ShoalError) as refused:
            await caller.call(address, "GET", "/layers/no-digest", host="server")
        assert refused.value.http_status == status
        await caller.close()


async def ask(address: str, as_node: str, method: str, path: str, **headers: str) -> str:
    """Return the answer for a node with a manager's certificate, or the error."""
    caller = rpc.Client(tls.client_context(ROOT[0], credentials(as_node, MANAGER)))
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        answer = await caller.call(address, method, path, {"request": ""}, headers=named)
        return answer.decode()
    except ShoalError as error:
        return f"{error.http_status} {error}"
    finally:
        await caller.close()


async def test_managers_can_forward_large_requests() -> None:
    """A secret or a stack is larger than the limit for unknown clients."""
    async with listening() as (address, _):
        caller = rpc.Client(tls.client_context(ROOT[0], credentials("m1", MANAGER)))
        answer = await caller.call(address, "POST", "/forward/size", "x" * 900_000)
        assert answer == b"900002"
        with pytest.raises(ShoalError, match="413"):
            await caller.call(address, "POST", "/ca/renew", "x" * 100_000)
        await caller.close()


async def test_a_demoted_manager_with_its_old_certificate_is_refused() -> None:
    """Managers that do not lead refuse it, too."""
    other = {"X_Shoal_Identity": "another manager"}
    async with listening() as (address, managers):
        assert await ask(address, "m1", "GET", "/forward/info") == "all of it"
        assert "certificate" in await ask(address, "m1", "POST", "/ca/renew", **other)
        assert managers.served == ["another"]
        no_more = "403 node demoted is no manager any more"
        assert await ask(address, "demoted", "GET", "/forward/info") == no_more
        assert await ask(address, "demoted", "POST", "/ca/renew", **other) == no_more
        managers.is_leader = False
        for node in ("m1", "demoted"):  # this follower has not heard of the demotion
            assert "503" in await ask(address, node, "GET", "/forward/info")
            assert "503" in await ask(address, node, "POST", "/ca/renew", **other)
        assert managers.served == ["another"]
