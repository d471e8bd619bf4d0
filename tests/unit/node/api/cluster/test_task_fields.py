"""Checks that `/tasks/{id}` always has the fields that scripts expect from Docker."""

import json
from types import SimpleNamespace
from typing import Any

from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace

from common.model.task import ContainerStatus, TaskState, TaskStatus
from node.api.cluster.tasks import TaskRoutes
from tests.support import build


async def test_a_failed_task_has_a_message_and_a_process_id() -> None:
    status = TaskStatus(
        state=TaskState.FAILED,
        err="task: non-zero exit (1)",
        container_status=ContainerStatus(container_id="c1", exit_code=1),
    )
    task = replace(build.task(build.service()), status=status)
    api = SimpleNamespace(tasks=SimpleNamespace(network_attachments=lambda _: [[]]))
    store = SimpleNamespace(view=lambda: SimpleNamespace(get=lambda *_: task))
    daemon: Any = SimpleNamespace(manager=SimpleNamespace(api=api, store=store))
    response = await TaskRoutes(daemon).inspect(
        make_mocked_request("GET", "/tasks/t1", match_info={"id": "t1"})
    )
    assert isinstance(response, web.Response)
    assert isinstance(response.body, bytes)
    shown = json.loads(response.body)["Status"]
    assert (shown["Message"], shown["ContainerStatus"]["PID"]) == ("", 0)
