"""Runs the HTTP API without root.

The node has real code, but a fake kernel, and an engine that starts no processes. Its manager is
the leader, and has a store in memory.
"""

import asyncio
import contextlib
import os
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from common.errors import Conflict
from common.histogram import Histogram
from common.ids import IdGenerator
from lab import images as lab_images
from manager.api.api import Api
from manager.backups.plans import BackupPlans
from manager.backups.runner import BackupRunner
from manager.dispatcher.requests.exec_relay import ExecRelay
from manager.dispatcher.requests.one_off_runs import OneOffRuns
from manager.dispatcher.requests.pending import PendingRequests
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.history.timeline import Timeline
from manager.raft.status import RaftStatus
from manager.routes.monitor import RouteMonitor
from manager.verdicts.route_checks import RouteChecks
from manager.volume_operations.change_runner import VolumeChangeRunner
from node.api.server.daemon_interface import Backend
from tests.support import build
from tests.support.fakes.fake_kernel import FakeKernel
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from worker.builder.build_service import BuildService
from worker.engine.engine import Engine
from worker.images.image_service import ImageService
from worker.network.controller.controller import NetworkController
from worker.prune_protection import ResourcesUsedByTasks

LEADING = RaftStatus(role="leader", term=1, leader_id="", members=(), commit=1, applied=1)


def _refuse(*_: object, **__: object) -> None:
    raise Conflict("this node stays in its cluster")


async def _no_usage(*_: object) -> dict[str, object]:
    return {}


async def _nothing(*_: object, **__: object) -> AsyncIterator[Any]:
    return
    yield


async def _archive(directory: Path) -> AsyncGenerator[bytes, None]:
    """Return an archive with an image without layers, `web:latest`."""
    yield lab_images.archive(directory / "web.tar", "web:latest", [], {"Cmd": ["sh"]}).read_bytes()


async def _at_once(*_: object, **__: object) -> None: ...


async def _none(*_: object) -> list[object]:
    return []


def manager_on(store: Any, ids: IdGenerator) -> Any:
    """Return a leader that has the real API for `store`."""
    execs = ExecRelay(ids, PendingRequests(lambda *_: False))
    asks = VolumeRequests(ids, PendingRequests(lambda *_: False))
    backups = BackupRunner(store=store, asks=asks, clock=LoopClock(), own_id="n1", before=_at_once)
    monitor = RouteMonitor(store, LoopClock(), "n1")
    return SimpleNamespace(
        api=Api(
            store=store,
            ids=ids,
            clock=LoopClock(),
            managers=list,
            new_token=lambda root: "token",
            new_unlock_key=lambda: "key",
            new_root=_refuse,
        ),
        store=store,
        dispatcher=SimpleNamespace(
            named_task=lambda _: None,
            silent_nodes=dict,
            execs=execs,
            runs=OneOffRuns(store, execs),
            local_volumes=asks,
            logs=_nothing,
            sender=SimpleNamespace(mismatches=0),
            stops=SimpleNamespace(unanswered=0),
        ),
        leader_components=SimpleNamespace(
            volume_moves=SimpleNamespace(
                move=_refuse, runner=VolumeChangeRunner(store, None, LoopClock())
            ),
            routes=RouteChecks(store, LoopClock(), monitor),
            restores=SimpleNamespace(
                restore=_refuse, prepare_download=_refuse, find_silent_homes=_refuse
            ),
            returns=SimpleNamespace(revert=_at_once),
            notifier=SimpleNamespace(send_test=_at_once),
            backups=SimpleNamespace(
                back_up=backups.back_up, verify=backups.verify, list_snapshots=_none
            ),
            plans=BackupPlans(store=store, asks=asks, ids=ids, own_id="n1"),
        ),
        node_id="n1",
        raft=SimpleNamespace(status=LEADING, write_latency=Histogram()),
        history=SimpleNamespace(timeline=Timeline(), catch_up=lambda: None),
        resource_usage=_no_usage,
        port_faults=[],
        resource_reports={},
        node_pressure={},
        silent_nodes={},
        address="127.0.0.1:2377",
        route_monitor=monitor,
        route_traffic=_no_usage,
        route_counters=_no_usage,
        is_leader=True,
        leader_address="",
        wait_leader=_at_once,
        catch_up=_at_once,
        leader_timeout_s=lambda most_s: most_s,
    )


@asynccontextmanager
async def api_daemon(directory: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Backend]:
    """Run a daemon with the HTTP API. All its files are in `directory`."""
    config = DaemonConfig(
        state_dir=directory / "state", run_dir=directory / "run", cgroup_root=directory / "cgroup"
    )
    for path in (config.state_dir, config.run_dir, config.cgroup_root):
        path.mkdir(parents=True)
    for group in (config.cgroup_root, config.cgroup_root / config.cgroup_parent):
        group.mkdir(exist_ok=True)
        (group / "cgroup.controllers").touch()
    clock, rng, store = SystemClock(), random.Random(1), memory_store()
    objects = (build.cluster(), build.node("web"), build.service("web"))
    await store.update(lambda tx: [tx.put(item) for item in objects])
    kernel = FakeKernel(rng)
    kernel.install(patch)
    home = kernel.machine("192.0.2.1")
    networks = NetworkController(config, clock, rng, resolv_conf=Path("/dev/null"), machine=home)
    images = ImageService(config)
    await networks.open()
    await images.open()
    async with contextlib.aclosing(_archive(directory)) as chunks:
        await images.archives.load(chunks)
    engine = Engine(config=config, images=images, networks=networks, clock=clock, rng=rng)
    builds = BuildService(engine, images, clock, config.state_dir / "builds")
    await builds.open()
    swarm = SimpleNamespace(
        state="active", is_manager_starting_or_stopping=False, node_id="n1", address="", error="",
        paused_manager=None,
        managers=[], is_manager=True, member=None, check_unlocked=lambda: None,
        warnings=(), damage=None, command_lock=_refuse, unlock=_refuse,
    )  # fmt: skip
    yield cast(
        Backend,
        SimpleNamespace(
            config=config,
            version="0",
            clock=clock,
            ids=IdGenerator(rng),
            engine=engine,
            builds=builds,
            images=images,
            networks=networks,
            disk_warnings=(),
            access=SimpleNamespace(trouble="", port=2376, wait_open=_at_once),
            task_references=ResourcesUsedByTasks,
            route_counters=lambda: asyncio.sleep(0, []),
            manager=manager_on(store, IdGenerator(rng)),
            swarm=swarm,
            load_swarm=lambda: swarm,
        ),
    )
    await builds.close()
    await networks.close()
    os.close(home)
    await images.close()
    await store.close()
