"""Tests which tracebacks the simulated cluster takes for a crash, in this Python's format."""

import asyncio
import traceback

import pytest

from tests.support.cluster.cluster import _is_tie_in_shutdown


class Connection:
    def __init__(self):
        self._handler_waiter = self._other = asyncio.get_running_loop().create_future()
        self._handler_waiter.cancel()

    def end_request(self):
        self._handler_waiter.set_result(None)

    def end_other(self):
        self._other.set_result(None)


@pytest.mark.parametrize(("method", "is_tie"), [("end_request", True), ("end_other", False)])
async def test_only_the_tie_in_a_shutdown_of_aiohttp_is_excused(method, is_tie):
    with pytest.raises(asyncio.InvalidStateError) as caught:
        getattr(Connection(), method)()
    assert _is_tie_in_shutdown("".join(traceback.format_exception(caught.value))) == is_tie
