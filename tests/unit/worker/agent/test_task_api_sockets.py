"""Tests which API sockets of tasks a new daemon takes over."""

import asyncio
import socket
from unittest.mock import AsyncMock

from worker.agent.task_api_sockets import TaskApiSockets


async def test_a_new_daemon_listens_again_in_the_directories_of_its_tasks(tmp_path, monkeypatch):
    for task_id in ("gone", "running"):
        (tmp_path / task_id).mkdir()
        # Like a container's mount, the working directory would not follow a replaced directory.
        monkeypatch.chdir(tmp_path / task_id)
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind("docker.sock")
    sockets = TaskApiSockets(tmp_path, AsyncMock())
    async with asyncio.TaskGroup() as group:
        running = group.create_task(sockets.run(lambda: ["running"]))
        await asyncio.sleep(0)
        with socket.socket(socket.AF_UNIX) as client:
            error = client.connect_ex("docker.sock")
        running.cancel()
    assert error == 0
    assert not (tmp_path / "gone").exists()
