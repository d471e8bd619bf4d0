"""Tests that a long list gives way to the event loop."""

import asyncio
import json
from collections import Counter

import pytest

from node.api.server.route import json_list_response


@pytest.mark.parametrize("count", [0, 1, 100, 1001])
async def test_a_list_is_complete_and_made_in_small_steps(count: int) -> None:
    turn, work = 0, Counter()

    def shown(some):
        work[turn] += len(some)
        return [{"N": number} for number in some]

    answer = asyncio.get_running_loop().create_task(json_list_response(range(count), shown))
    while not answer.done():
        turn += 1
        await asyncio.sleep(0)
    assert json.loads(answer.result().body) == [{"N": number} for number in range(count)]
    assert max(work.values(), default=0) <= 100
