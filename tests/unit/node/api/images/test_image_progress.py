"""Tests the progress messages of pulls, pushes and loads."""

import json

from aiohttp.test_utils import make_mocked_request

from node.api.images.images import PROGRESS_QUEUE, Progress, run_with_progress


async def test_a_slow_client_loses_progress_but_no_results() -> None:
    async def work(report: Progress) -> None:
        for number in range(PROGRESS_QUEUE):
            report({"status": "Pushing", "progressDetail": {"current": number}})
            report({"progressDetail": {}, "aux": number})

    request = make_mocked_request("POST", "/images/web/push")
    await run_with_progress(request, work)
    sent = [json.loads(call.args[0]) for call in request.writer.write.call_args_list]
    assert [item["aux"] for item in sent if "aux" in item] == list(range(PROGRESS_QUEUE))
    assert len(sent) < 2 * PROGRESS_QUEUE
