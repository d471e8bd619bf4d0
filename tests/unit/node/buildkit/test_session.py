"""Tests sessions with clients that do not follow the protocol."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from multidict import CIMultiDict

from common.errors import Conflict, Unavailable
from common.wire.build_session import SECRET
from node.buildkit.session import BuildKitSessions, _Tunnel

HEADERS = CIMultiDict({"X-Docker-Expose-Session-Uuid": "one"})


async def test_a_client_can_disconnect_before_its_session_begins() -> None:
    sessions = BuildKitSessions()
    with pytest.raises(ConnectionResetError), sessions._opening(HEADERS):
        raise ConnectionResetError
    assert sessions._known == {}


async def test_a_second_session_with_the_same_id_is_refused() -> None:
    sessions = BuildKitSessions()
    with sessions._opening(HEADERS) as (session, begun):
        session.http2.connection_made(_Tunnel())
        begun()
        assert await sessions.get("one") is session
        with pytest.raises(Conflict), sessions._opening(HEADERS):
            pass
        assert await sessions.get("one") is session


async def test_a_late_session_is_found_although_another_build_gave_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A build that waits for a late session gets it, even if an earlier build stopped waiting."""
    sessions = BuildKitSessions()
    with sessions._opening(HEADERS) as (session, begun):
        monkeypatch.setattr("node.buildkit.session._COMES_S", 0)
        with pytest.raises(Unavailable):
            await sessions.get("one")
        monkeypatch.undo()
        waiting = asyncio.get_running_loop().create_task(sessions.get("one"))
        await asyncio.sleep(0)
        session.http2.connection_made(_Tunnel())
        begun()
        assert await waiting is session
    assert sessions._known == {}


async def test_a_session_that_has_ended_connects_nowhere(monkeypatch: pytest.MonkeyPatch) -> None:
    connect = AsyncMock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", connect)
    with BuildKitSessions()._opening(HEADERS) as (session, begun):
        session.http2.connection_made(_Tunnel())
        begun()
    with pytest.raises(Unavailable, match="has disconnected"):
        await session.call(SECRET, id="key")
    connect.assert_not_called()
