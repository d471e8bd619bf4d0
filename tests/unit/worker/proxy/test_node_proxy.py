"""Tests when a node reloads its proxy, and what it reports if that does not get the routes."""

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.probes.http_probe import ProbeResponse
from common.protocol.route_table import RouteChange, RouteEntry
from tests.support import build
from worker.failure_warnings import WARN_AFTER_S
from worker.proxy import haproxy_config, haproxy_container
from worker.proxy.haproxy_control import HAProxyControl, HAProxyNotRunning
from worker.proxy.node_proxy import CHECK_S, NodeProxy


@pytest.mark.parametrize("end", [None, HAProxyNotRunning("HAProxy does not run")])
async def test_a_node_warns_while_its_proxy_lacks_the_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: Exception | None
) -> None:
    proxy, update = NodeProxy(tmp_path), AsyncMock()
    monkeypatch.setattr(proxy, "_update", update)

    async def warnings_after(error: Exception | None) -> tuple[str, ...]:
        update.side_effect = error
        await proxy.apply_change(RouteChange(complete=True))
        return proxy.warnings

    async with asyncio.TaskGroup() as group:
        running = group.create_task(proxy.run())
        assert await warnings_after(None) == ()
        full = OSError(errno.ENOSPC, "No space left on device")
        assert await warnings_after(full) == ()
        await asyncio.sleep(WARN_AFTER_S + 1)  # in virtual time
        (warning,) = await warnings_after(full)
        assert "No space left on device" in warning
        assert await warnings_after(Unavailable("HAProxy does not reload")) == (warning,)
        assert await warnings_after(end) == ()
        running.cancel()


class FakeHaproxy(HAProxyControl):
    """Reads its description at each reload, and counts these."""

    reloads, description = 0, ""

    async def request(self, text: str, socket: str = "admin") -> str:
        if text == "reload":
            self.reloads += 1
            self.description = (self.directory / "files/haproxy.cfg").read_text().split()[2]
        answers = {
            "show proc": f"1 master {self.reloads}",
            "show info": f"description: {self.description}",
        }
        return answers.get(text, "")

    @contextlib.asynccontextmanager
    async def daemon(self) -> AsyncIterator[NodeProxy]:
        proxy = NodeProxy(self.directory)
        proxy.control = self
        async with asyncio.TaskGroup() as group:
            running = group.create_task(proxy.run())
            await proxy.apply_change(RouteChange(complete=True))
            yield proxy
            running.cancel()


@pytest.fixture
def haproxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHaproxy:
    monkeypatch.setattr(haproxy_container, "haproxy_fingerprint", lambda: (1,))
    at_once = AsyncMock(side_effect=lambda function, *args: function(*args))
    for name in ("read_in_thread", "run_in_thread_shielded"):
        monkeypatch.setattr(f"worker.proxy.node_proxy.{name}", at_once)
    return FakeHaproxy(tmp_path)


@pytest.mark.parametrize("part", ["_FIXED", "_SPECIAL", "_TRUST", "SERVER_OPTIONS"])
async def test_a_new_daemon_reloads_the_proxy_only_if_it_has_other_rules(
    haproxy: FakeHaproxy, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    for reloads in (1, 2):
        for _ in range(2):
            async with haproxy.daemon():
                assert haproxy.reloads == reloads
        monkeypatch.setattr(haproxy_config, part, "of the next release")


async def test_an_updated_package_is_loaded_although_routes_keep_changing(
    haproxy: FakeHaproxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with haproxy.daemon() as proxy:
        monkeypatch.setattr(haproxy_container, "haproxy_fingerprint", lambda: (2,))
        for _ in range(12):
            await asyncio.sleep(CHECK_S / 3)  # in virtual time
            await proxy.apply_change(RouteChange())
    assert haproxy.reloads == 2


async def test_a_worker_that_is_newer_than_the_last_check_is_kept(
    haproxy: FakeHaproxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with haproxy.daemon() as proxy:
        await asyncio.sleep(2.5 * CHECK_S)  # in virtual time
        monkeypatch.setattr(haproxy_container, "haproxy_fingerprint", lambda: (2,))
        for _ in range(3):
            await proxy.apply_change(
                RouteChange(trusted=("10.0.0.0/24",))
            )  # the first needs a reload
    assert haproxy.reloads == 2


@pytest.mark.parametrize("stops_first", [False, True])
async def test_a_task_whose_predecessor_had_to_stop_must_answer_well(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stops_first: bool
) -> None:
    proxy = NodeProxy(tmp_path)
    await proxy.apply_change(RouteChange(complete=True))
    route = RouteEntry(host="a.test", path="", service="web", servers=(), check="")
    monkeypatch.setattr(proxy, "_table", Mock(service_routes=lambda _: [route]))
    monkeypatch.setattr(proxy, "control", AsyncMock())
    answer = AsyncMock(return_value=ProbeResponse(500))
    monkeypatch.setattr("worker.proxy.node_proxy.probe_task", answer)
    task = build.task(stops_first=stops_first)
    annotations = replace(task.service_annotations, labels={"shoal.route": "a.test:80"})
    task = replace(task, service_annotations=annotations)
    bad = await proxy.check_http_status(task, "10.0.0.2", has_failed=False)
    assert (bad is not None) == stops_first


async def test_a_reload_lets_no_new_task_skip_its_status_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = NodeProxy(tmp_path)
    await proxy.apply_change(RouteChange(complete=True))
    route = RouteEntry(host="a.test", path="", service="web", servers=(), check="")
    monkeypatch.setattr(proxy, "_table", Mock(service_routes=lambda _: [route]))
    monkeypatch.setattr(proxy.control, "pid", AsyncMock(side_effect=[ConnectionRefusedError, 7]))
    answer = AsyncMock(return_value=ProbeResponse(500))
    monkeypatch.setattr("worker.proxy.node_proxy.probe_task", answer)
    task = build.task()
    annotations = replace(task.service_annotations, labels={"shoal.route": "a.test:80"})
    task = replace(task, service_annotations=annotations)
    async with proxy._lock:  # as during a reload
        assert await proxy.check_http_status(task, "10.0.0.2", has_failed=True) is not None


async def test_a_reload_that_the_master_loses_is_asked_for_again(
    haproxy: FakeHaproxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, to_lose = haproxy.request, ["reload"]

    async def request(text: str, socket: str = "admin") -> str:
        if text in to_lose:
            to_lose.remove(text)
            return ""
        return await answer(text, socket)

    monkeypatch.setattr(haproxy, "request", request)
    async with haproxy.daemon() as proxy:
        lags = proxy.lags
    assert (to_lose, haproxy.reloads, lags) == ([], 1, False)


async def test_a_proxy_lags_as_long_as_its_reload_hangs(
    haproxy: FakeHaproxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, thawed = haproxy.request, asyncio.Event()

    async def request(text: str, socket: str = "admin") -> str:
        if socket == "master":
            await thawed.wait()
        return await answer(text, socket)

    monkeypatch.setattr(haproxy, "request", request)
    async with haproxy.daemon() as proxy:
        lagged = proxy.lags
        thawed.set()
        await asyncio.sleep(1)  # in virtual time
    assert (lagged, proxy.lags) == (True, False)
