"""Tests how another manager forwards the leader's answers."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer, make_mocked_request

from common.errors import Conflict, NoLeader, ProposalUncertain, Unavailable
from common.reason_codes import HEADER, Reason
from common.wire.rpc import RequestAttempt, unreachable_error
from common.wire.transport_compat import abort
from node.api.app import make_app
from node.api.server import streaming
from node.listeners import leader_proxy as forwarding
from node.listeners.http_connection import IS_ENDLESS
from node.listeners.leader_proxy import NOT_LEADER, forward_to_leader
from tests.support.api_daemon import api_daemon

pytestmark = pytest.mark.real_time


async def _leader(request: web.Request) -> web.StreamResponse:
    """Send half of an answer, and the rest if the leader still runs."""
    response = web.StreamResponse()
    await response.prepare(request)
    await response.write(b"half")
    if request.path.endswith("/dies"):
        abort(request.transport)
    else:
        await response.write(b" and half")
    return response


@pytest.mark.parametrize(("path", "whole"), [("/lives", True), ("/dies", False)])
async def test_a_forwarded_answer_breaks_off_if_the_leaders_answer_does(
    path: str, whole: bool
) -> None:
    """Otherwise, incomplete logs of a service would look complete."""
    leading = web.Application()
    leading.router.add_get("/forward/{rest}", _leader)
    async with TestServer(leading) as leader, aiohttp.ClientSession() as session:

        async def ask(address: str, method: str, path: str, *_: Any, **__: Any) -> Any:
            return await session.request(method, leader.make_url(path))

        async def hand_over(request: web.Request) -> web.StreamResponse:
            return await forward_to_leader(client, manager, request)

        client = cast(Any, SimpleNamespace(request=ask))
        manager = cast(
            Any,
            SimpleNamespace(
                leader_address="m1:2377",
                wait_leader=lambda _: asyncio.sleep(0),
                wait_for_new_leader=lambda _: asyncio.Event().wait(),
            ),
        )
        following = web.Application()
        following.router.add_get("/{rest}", hand_over)
        async with TestServer(following) as follower, session.get(follower.make_url(path)) as got:
            if whole:
                assert await got.text() == "half and half"
            else:
                with pytest.raises(aiohttp.ClientPayloadError):
                    await got.text()


@pytest.mark.parametrize(
    ("reason", "status", "shown"),
    [
        (Reason.UNKNOWN_ROUTE, 409, "install this release there, too"),
        (Reason.OTHER, 404, "service a not found"),
    ],
)
async def test_the_error_about_a_missing_path_names_a_leader_with_an_old_release(
    reason: Reason, status: int, shown: str
) -> None:
    async def leader_says(_: web.Request) -> web.StreamResponse:
        return web.Response(text="service a not found", status=404, headers={HEADER: reason})

    leading = web.Application()
    leading.router.add_get("/forward/{rest}", leader_says)
    async with TestServer(leading) as leader, aiohttp.ClientSession() as session:

        async def ask(address: str, method: str, path: str, *_: Any, **__: Any) -> Any:
            return await session.request(method, leader.make_url(path))

        manager = SimpleNamespace(
            leader_address="m1:2377",
            wait_leader=lambda _: asyncio.sleep(0),
            wait_for_new_leader=lambda _: asyncio.Event().wait(),
        )

        async def hand_over(request: web.Request) -> web.StreamResponse:
            client = SimpleNamespace(request=ask)
            try:
                return await forward_to_leader(cast(Any, client), cast(Any, manager), request)
            except Conflict as error:
                return web.Response(text=str(error), status=error.http_status)

        following = web.Application()
        following.router.add_get("/{rest}", hand_over)
        async with TestServer(following) as follower, session.get(follower.make_url("/a")) as got:
            assert got.status == status
            assert shown in await got.text()


@pytest.mark.parametrize("cause", [TimeoutError(), ConnectionResetError()])
async def test_a_leader_that_cannot_be_reached_counts_as_none(cause: OSError) -> None:
    async def ask(address: str, *_: object, **__: object) -> None:
        raise unreachable_error(address, cause) from cause

    manager = SimpleNamespace(
        leader_address="m1:2377",
        wait_leader=lambda _: asyncio.sleep(0),
        wait_for_new_leader=lambda _: asyncio.Event().wait(),
    )
    request = make_mocked_request("POST", "/a")
    with pytest.raises(Unavailable, match="m1:2377") as caught:
        await forward_to_leader(SimpleNamespace(request=ask), manager, request, 0)
    assert caught.value.reason is Reason.NO_LEADER


class _Answer:
    """The status and headers of an answer without a body."""

    status, reason, content_length = 200, "OK", 0

    def __init__(self, headers: dict[str, str]) -> None:
        self.headers = headers
        self.content = SimpleNamespace(readany=partial(asyncio.sleep, 0, b""))

    async def __aenter__(self) -> "_Answer":
        return self

    async def __aexit__(self, *_: object) -> None: ...

    def close(self) -> None: ...


@pytest.mark.parametrize(
    ("method", "leaders", "ends"),
    [
        ("POST", ["away", "away", "there"], 200),
        ("POST", ["deposed", "there"], 200),
        ("POST", ["dies", "there"], ProposalUncertain),
        ("GET", ["dies", "there"], 200),
        ("GET", ["away"], Unavailable),
    ],
)
async def test_a_forwarded_request_is_repeated_only_if_it_had_no_effect(
    method: str, leaders: list[str], ends: object
) -> None:
    """`leaders` lists what happens at each manager that gets the request."""
    left = iter(leaders)

    async def ask(*_: object, attempt: RequestAttempt, **__: object) -> _Answer:
        leader = next(left, "away")
        attempt.sent = leader != "away"
        if leader in ("away", "dies"):
            raise Unavailable("the connection broke")
        return _Answer({NOT_LEADER: "1"} if leader == "deposed" else {})

    manager = SimpleNamespace(
        leader_address="m1:2377",
        wait_leader=lambda _: asyncio.sleep(0),
        wait_for_new_leader=lambda _: asyncio.Event().wait(),
    )
    client, request = SimpleNamespace(request=ask), make_mocked_request(method, "/services")
    # only a request that ends with Unavailable waits for the whole time
    wait_s = 0.2 if ends is Unavailable else 60
    handing_on = forward_to_leader(cast(Any, client), cast(Any, manager), request, wait_s=wait_s)
    if ends == 200:
        assert (await handing_on).status == 200
        assert next(left, None) is None
    else:
        with pytest.raises(cast(Any, ends)):
            await handing_on


class _Follower:
    """Forgets its leader m1 once, and then learns of `then`, if that is set."""

    def __init__(self, then: str) -> None:
        self.address, self.leader_address, self._then = "m3", "m1", then
        self.waits_s: list[float] = []
        self.follows_again = asyncio.Event()

    async def wait_for_new_leader(self, than: str) -> None:
        if self.waits_s:
            self.follows_again.set()
            await asyncio.Event().wait()
        self.leader_address = ""

    async def wait_leader(self, timeout_s: float) -> None:
        if not self.leader_address:
            self.waits_s.append(timeout_s)
            if not (timeout_s and self._then):
                raise NoLeader
            self.leader_address = self._then


async def _forward_through(follower: _Follower, method: str) -> web.StreamResponse:
    async def ask(*_: object, attempt: RequestAttempt, **__: object) -> _Answer:
        attempt.sent = True
        await follower.follows_again.wait()
        return _Answer({})

    client, request = SimpleNamespace(request=ask), make_mocked_request(method, "/services")
    return await forward_to_leader(cast(Any, client), follower, request)


async def test_a_write_gets_its_answer_if_the_follower_finds_the_same_leader_again() -> None:
    assert (await _forward_through(_Follower(then="m1"), "POST")).status == 200


@pytest.mark.parametrize("then", ["m2", ""])
async def test_a_write_is_uncertain_if_another_manager_leads_or_none(then: str) -> None:
    follower = _Follower(then)
    with pytest.raises(ProposalUncertain):
        await _forward_through(follower, "POST")
    assert follower.waits_s == [forwarding.LEADER_WAIT_S]


async def test_a_read_does_not_wait_for_a_forgotten_leader() -> None:
    follower = _Follower(then="")
    with pytest.raises(NoLeader):
        await _forward_through(follower, "GET")
    assert follower.waits_s[0] == 0


async def test_a_leader_that_does_not_answer_is_not_asked_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This way, the client waits only once."""
    monkeypatch.setattr(forwarding, "ANSWER_S", 0.01)
    asked = []

    async def ask(*_: object, attempt: RequestAttempt, **__: object) -> None:
        attempt.sent = True
        asked.append(attempt)
        await asyncio.Event().wait()

    manager = SimpleNamespace(
        leader_address="m1:2377",
        wait_leader=lambda _: asyncio.sleep(0),
        wait_for_new_leader=lambda _: asyncio.Event().wait(),
    )
    client, request = SimpleNamespace(request=ask), make_mocked_request("GET", "/services")
    with pytest.raises(Unavailable, match="m1:2377 does not answer"):
        await forward_to_leader(cast(Any, client), cast(Any, manager), request)
    assert len(asked) == 1


@pytest.fixture
async def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """The API of a follower whose leader answers only when `go` is set."""
    found = SimpleNamespace(asked=asyncio.Event(), go=asyncio.Event(), ended=asyncio.Event())

    async def ask(*_: object, attempt: RequestAttempt, headers: object, **__: object) -> _Answer:
        attempt.sent, found.headers = True, headers
        found.asked.set()
        try:
            await found.go.wait()
        finally:
            found.ended.set()
        return _Answer({})

    daemon: Any
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        manager = daemon.manager
        manager.is_leader, manager.leader_address = False, "m1:2377"
        manager.wait_for_new_leader = lambda _: asyncio.Event().wait()
        daemon.forward = partial(
            forward_to_leader, cast(Any, SimpleNamespace(request=ask)), manager
        )
        # Unlike the daemon's server, TestServer cancels the handler of a client that has left.
        runner = web.AppRunner(make_app(daemon))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        async with aiohttp.ClientSession(f"http://127.0.0.1:{runner.addresses[0][1]}") as session:
            found.restore = partial(session.post, "/shoal/backups/restore?name=db&background=1")
            yield found
        found.go.set()
        await runner.cleanup()


async def test_the_leader_may_take_long_to_prepare_a_restore(
    slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "ANSWER_S", 0)
    asking = asyncio.get_running_loop().create_task(slow.restore())
    await slow.asked.wait()
    for _ in range(20):
        await asyncio.sleep(0)
    slow.go.set()
    assert (await asking).status == 200


async def test_the_leader_stops_preparing_a_restore_when_the_client_leaves(
    slow: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streaming, "CLIENT_CHECK_S", 0)
    asking = asyncio.get_running_loop().create_task(slow.restore())
    await slow.asked.wait()
    asking.cancel()
    async with asyncio.timeout(forwarding.ANSWER_S / 2):
        await slow.ended.wait()


async def test_a_compressed_body_is_forwarded_as_a_plain_one(slow: Any) -> None:
    slow.go.set()
    await slow.restore(data=b"{}", compress="gzip")
    assert "Content-Encoding" not in slow.headers


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_stream_from_a_silent_leader_ends_when_another_one_leads(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "_CHUNK_LOOK_S", 0.01)
    manager: Any = SimpleNamespace(
        leader_address="m1:2377",
        wait_leader=lambda _: asyncio.sleep(0),
        wait_for_new_leader=lambda _: asyncio.Event().wait(),
    )

    async def ask(*_: Any, **__: Any) -> Any:
        answer: Any = _Answer({})
        answer.content = SimpleNamespace(readany=asyncio.Event().wait)
        answer.content_length = None
        return answer

    async def hand_over(request: web.Request) -> web.StreamResponse:
        request[IS_ENDLESS] = True
        return await forward_to_leader(cast(Any, SimpleNamespace(request=ask)), manager, request)

    app = web.Application()
    app.router.add_route(method, "/", hand_over)
    async with TestServer(app) as follower, aiohttp.request(method, follower.make_url("/")) as got:
        manager.leader_address = "m2:2377"
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(got.read(), 20)


async def test_an_answer_breaks_off_without_a_traceback_when_the_daemon_stops(monkeypatch, caplog):
    monkeypatch.setattr(forwarding, "_CHUNK_LOOK_S", 0.01)
    is_over = asyncio.Event()

    async def pauses(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"half")
        await is_over.wait()
        return response

    leading = web.Application()
    leading.router.add_get("/forward/{rest}", pauses)
    async with (
        TestServer(leading) as leader,
        aiohttp.ClientSession() as of_daemon,
        aiohttp.ClientSession() as of_user,
    ):

        async def ask(address, method, path, *_, **__):
            return await of_daemon.request(method, leader.make_url(path))

        async def hand_over(request):
            return await forward_to_leader(SimpleNamespace(request=ask), manager, request)

        manager = SimpleNamespace(
            leader_address="m1:2377",
            wait_leader=lambda _: asyncio.sleep(0),
            wait_for_new_leader=lambda _: asyncio.Event().wait(),
        )
        following = web.Application()
        following.router.add_get("/{rest}", hand_over)
        async with TestServer(following) as follower, of_user.get(follower.make_url("/a")) as got:
            assert await got.content.readany() == b"half"
            await of_daemon.close()
            with pytest.raises(aiohttp.ClientPayloadError):
                await got.read()
            is_over.set()
    assert [record for record in caplog.records if record.exc_info] == []
