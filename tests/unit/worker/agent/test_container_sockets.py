"""Reads real sockets of this process, which stands in for a container."""

import os
import socket

import pytest

from common.model.task import PortConfig
from tests.support.ports import free_port
from worker.agent.container_sockets import RunningContainer, may_listen

pytestmark = pytest.mark.real_time


async def test_a_program_listens_once_it_has_opened_a_published_port_at_any_address():
    container = RunningContainer(os.getpid(), "127.0.0.2")
    port = free_port()
    published = [PortConfig(target_port=port)]
    with socket.create_server(("127.0.0.1", free_port())):
        assert not await may_listen(container, published)
        assert not await may_listen(container, [])
    with socket.create_server(("127.0.0.1", port)):
        assert await may_listen(container, published)
    assert await may_listen(container._replace(has_kernel_sockets=False), published)
