"""Many stacks, volumes and routes do not hold the event loop. These tests measure no time."""

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest

from common import cpu_offload
from common.model.mounts import Mount
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.task import ContainerSpec
from common.volumes import service_kind
from manager.backups import coverage
from manager.deployments import garbage_collector, losses, replica_counts
from manager.queries import ephemeral_data, stacks
from manager.routes import status
from node.api.cluster import spec_validation
from tests.sim.cluster.steps import deploy
from tests.support.cluster.cluster import simulated_cluster
from tests.support.fakes.counted_reads import count_reads
from worker.proxy.haproxy_state import HAProxyState, added_servers


class CountedText(str):
    comparisons = 0
    __hash__ = str.__hash__

    def __eq__(self, other):
        CountedText.comparisons += 1
        return super().__eq__(other)


def record_threads(monkeypatch, owner, name):
    """Return a list that says for each call of a function whether it was given to a thread."""
    loop, function = asyncio.get_running_loop(), getattr(owner, name)
    run_inline, offloaded, calls = loop.run_in_executor, [], []

    def run_in_executor(executor, *work):
        offloaded.append(executor)
        try:
            return run_inline(executor, *work)
        finally:
            offloaded.pop()

    def recorded(*arguments):
        calls.append(bool(offloaded))
        return function(*arguments)

    monkeypatch.setattr(loop, "run_in_executor", run_in_executor)
    monkeypatch.setattr(owner, name, recorded)
    return calls


async def test_the_objects_of_a_stack_are_found_without_reading_other_stacks(monkeypatch):
    services = {f"s{number}": {"image": "web:1", "deploy": {"replicas": 0}} for number in range(5)}
    async with simulated_cluster() as cluster:
        await deploy(cluster, "other", services)
        await deploy(cluster, "a", {"web": services["s0"]})
        view, reads = cluster.view(), count_reads(monkeypatch)
        for kind in stacks.KINDS:
            stacks.stack_objects(view, "a", kind)
        assert reads == {Service: 1, Network: 1}
        reads.clear()
        assert not stacks.has_objects(view, "gone")
        assert not reads
        # One object shows that a stack is not empty, so no further kind has to be read.
        await cluster.manager.store.update(garbage_collector._delete_stacks)
        assert [reads[kind] for kind in (Network, Secret, Config)] == [0, 0, 0]


async def test_the_warnings_for_one_service_with_many_volumes_are_found_in_a_thread(monkeypatch):
    monkeypatch.setattr(cpu_offload, "STEPS_ON_LOOP", 500)
    async with simulated_cluster() as cluster:
        in_thread = record_threads(monkeypatch, replica_counts, "warnings")
        for count in (1, 12):
            volumes = [f"v{number}" for number in range(count)]
            store = {"image": "store", "volumes": [f"{name}:/srv/{name}" for name in volumes]}
            await deploy(cluster, f"a{count}", {"store": store}, volumes=volumes)
        assert in_thread == [False, True]


async def test_a_stack_of_fifty_services_is_written_in_a_thread(monkeypatch):
    async with simulated_cluster() as cluster:
        in_thread = record_threads(monkeypatch, losses, "check_accepted")
        for count in (6, 50):
            await deploy(cluster, f"a{count}", {f"s{n}": {"image": "web:1"} for n in range(count)})
        assert in_thread == [False, True]


@pytest.mark.parametrize(("count", "expected"), [(6, False), (60, True)])
async def test_the_specs_of_many_services_are_checked_in_a_thread(monkeypatch, count, expected):
    async with simulated_cluster() as cluster:
        in_thread = record_threads(monkeypatch, spec_validation, "_refusal")
        await deploy(cluster, "a", {f"s{n}": {"image": "web:1"} for n in range(count)})
        assert any(in_thread) == expected  # the preflight takes one spec in each turn of the loop


async def test_the_overview_of_backups_is_made_in_a_thread(monkeypatch):
    async with simulated_cluster() as cluster:
        in_thread = record_threads(monkeypatch, coverage, "overview")
        await cluster.attempt("backup ls")
        assert set(in_thread) == {True}


async def test_probes_of_routes_share_their_tls_settings():
    writer = Mock(start_tls=AsyncMock())
    writer.get_extra_info().getpeercert.return_value = b"a certificate"
    with patch.object(asyncio, "open_connection", AsyncMock(return_value=(Mock(), writer))):
        for host in ("a.test", "b.test"):
            await status._connect("127.0.0.1", host, secure=True)
    first, second = (call.args[0] for call in writer.start_tls.call_args_list)
    assert first is second


def test_the_servers_of_a_route_are_not_compared_in_pairs(monkeypatch):
    def state(count):
        servers = tuple(CountedText(f"10.0.0.{number}:80") for number in range(count))
        empty = {name: {} for name in HAProxyState.__struct_fields__}
        return HAProxyState(**empty | {"servers": {"r0": servers}})

    monkeypatch.setattr(CountedText, "comparisons", 0)
    assert added_servers(state(100), state(101)) == ["r0/10.0.0.100:80"]
    assert CountedText.comparisons <= 3 * 100


def test_the_mount_above_a_path_is_found_without_reading_all_mounts():
    class CountedMounts(dict):
        def __iter__(self):
            scans.append(self)
            return super().__iter__()

    scans = []
    mounts = [Mount(type="volume", source="data", target=f"/srv/{number}") for number in range(20)]
    by_target = CountedMounts({mount.target: mount for mount in mounts})
    with patch.object(ephemeral_data, "_mounts", return_value=by_target):
        ephemeral_data.ephemeral_paths({}, ContainerSpec(image="store", mounts=(*mounts,)), None)
    assert len(scans) == 1


def test_the_name_of_an_image_is_searched_for_a_database_once():
    class CountedImage(str):
        def partition(self, separator):
            searches.append(self)
            return super().partition(separator)

    searches = []
    image = CountedImage("only-in-this-test/postgres:17")
    assert service_kind.image_database(image) is service_kind.image_database(image)
    assert len(searches) == 1
