"""The leader's work grows no faster than the job. These tests count calls, and measure no time."""

import asyncio
import contextlib
import json
import re
from pathlib import Path
from unittest.mock import patch

import pytest

from cli.deploy import stack_size
from common.compose import service_spec
from common.compose.project import LoadOptions, load_project
from common.compose.stack_spec import convert_stack
from common.model.service import Service
from common.volumes import service_kind
from manager.backups import coverage
from manager.backups.restore import recovery_groups
from manager.dry_run.planner import Planner
from manager.orchestrator import dependencies
from manager.scheduler import scheduler
from manager.specs import extensions, local_volumes
from manager.verdicts import progress
from manager.volume_operations import drain_moves, move_plan
from manager.volume_rules import consumers, sharing
from node.host.daemon_limits import API_BODY_LIMIT
from tests.sim.cluster.steps import deploy, output_of, placing_on
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import runs_on
from tests.support.cluster.registry import Program
from tests.support.fakes.counted_reads import count_reads


def counting(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@contextlib.contextmanager
def calls_by_view(owner, name):
    """Yield the number of calls for each view, which stands for one look at the store."""
    counts, function = {}, getattr(owner, name)

    def count(view, *args, **options):
        counts[view] = counts.get(view, 0) + 1
        return function(view, *args, **options)

    with patch.object(owner, name, count):
        yield counts


async def deploy_stores(cluster, count, volumes, **more):
    names = {f"s{n}": [f"v{n}-{v}" for v in range(volumes)] for n in range(count)}
    services = {
        service: {"image": "store", "volumes": [f"{name}:/srv/{name}" for name in own], **more}
        for service, own in names.items()
    }
    await deploy(cluster, "a", services, volumes=[name for own in names.values() for name in own])


async def test_a_service_is_not_read_again_for_each_of_its_volumes():
    async with simulated_cluster() as cluster:
        with counting(sharing, "pinned_volumes") as reads, counting(consumers, "_kinds") as pairs:
            await deploy_stores(cluster, 1, 30)
        assert 0 < reads.call_count < 15
        assert not pairs.call_count


async def test_the_mounts_of_a_service_are_read_equally_often_however_many_they_are():
    async def reads(volumes):
        async with simulated_cluster() as cluster:
            with (
                counting(local_volumes, "volume_mounts") as scans,
                counting(service_kind, "classify") as kinds,
            ):
                await deploy_stores(cluster, 1, volumes)
                await cluster.shoal("why")
            return scans.call_count + kinds.call_count

    assert await reads(40) < await reads(10) + 30


async def test_why_finds_the_volumes_that_a_service_waits_for_together_once():
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy_stores(cluster, 1, 10)
        cluster["w1"].power_off()
        await asyncio.sleep(60)
        with counting(recovery_groups, "find_group") as searches:
            await cluster.attempt("why")
        assert searches.call_count == 1


async def test_a_drain_reads_only_the_services_that_await_one(monkeypatch):
    count = 15
    services = {f"s{n}": {"image": "web:1", "restart": "on-failure"} for n in range(count)}
    services["app"] = {"image": "web:1", "depends_on": ["s0"]}
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "a", services)
        reads, ask, costs = count_reads(monkeypatch), dependencies.runs_to_completion, []

        def counted(view, service):
            before = reads[Service]
            answer = ask(view, service)
            costs.append(reads[Service] - before)
            return answer

        monkeypatch.setattr(dependencies, "runs_to_completion", counted)
        with counting(extensions.route_options, "parse") as parses:
            await cluster.shoal("node drain --wait w1")
        assert len(costs) >= count
        assert max(costs) == 1
        assert not parses.call_count


async def test_a_pass_of_the_scheduler_places_a_limited_number_of_volumes(monkeypatch):
    monkeypatch.setattr(scheduler, "VOLUMES_PER_TX", 4)
    async with simulated_cluster() as cluster:
        with calls_by_view(scheduler, "choose_node_with_data") as passes:
            await deploy_stores(cluster, 6, 2)
        assert max(passes.values()) == 2
        assert len(cluster.running()) == 6


async def test_a_drain_plans_all_moves_with_one_dry_run():
    async with simulated_cluster(workers=2) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy_stores(cluster, 8, 1)
        with (
            counting(Planner, "plan") as dry_runs,
            counting(move_plan, "first_slot_mounting") as reads,
            counting(drain_moves.dependencies, "dependents") as searches,
        ):
            said = await output_of(cluster, "node drain w1")
        assert dry_runs.call_count == 2  # the other one is that of the drain itself
        assert reads.call_count < 8 * 8 * 2
        assert not searches.call_count
        for line in re.findall(r"shoal (volume move \S+ \S+)", said):
            await cluster.shoal(line)
        assert sorted(runs_on(cluster, "")) == ["m1"] * 4 + ["w2"] * 4


async def test_a_plain_drain_prints_only_the_moves_that_have_room():
    large = {"resources": {"reservations": {"memory": "1500M"}}}
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy_stores(cluster, 5, 1, deploy=large)
        await cluster.shoal("service create --name other --reserve-memory 3G web:1")
        said = await output_of(cluster, "node drain w1")
        assert re.findall(r"(\S+) cannot move", said) == ["a_v3-0", "a_v4-0"]
        for line in re.findall(r"shoal (volume move \S+ \S+)", said):
            await cluster.shoal(line)
        assert runs_on(cluster, "") == ["m1"] * 4


async def test_a_look_at_waiting_services_visits_each_only_a_few_times():
    count = 12
    services = {
        f"s{n}": {
            "image": "slow:1",
            "healthcheck": {"test": ["CMD", "true"], "interval": "1s"},
            "depends_on": {f"s{n - 1}": {"condition": "service_healthy"}} if n else {},
        }
        for n in range(count)
    }
    async with simulated_cluster() as cluster:
        cluster.registry.push("slow:1", Program(boot_s=1))
        with counting(dependencies, "blocking_services") as walks:
            await deploy(cluster, "a", services)
        assert not walks.call_count
        await cluster.shoal("stack stop a")
        with calls_by_view(progress, "evaluate_service") as looks:
            await cluster.shoal("stack start a")
        assert count < max(looks.values()) <= 2 * count

        await cluster.shoal("stack stop a")
        cluster.on_start = lambda process: setattr(process, "program", Program(boot_s=600))
        await cluster.shoal("stack start --detach a")
        await asyncio.sleep(10)
        with calls_by_view(dependencies, "find_unmet") as looks:
            await cluster.attempt("why")
        assert count <= max(looks.values()) <= 2 * count


async def test_an_idle_cluster_does_not_look_for_volumes_to_back_up(monkeypatch, tmp_path):
    BackupRepository(monkeypatch)
    async with simulated_cluster() as cluster:
        await deploy_stores(cluster, 1, 1)
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await asyncio.sleep(120)
        with counting(coverage, "covered_volumes") as searches:
            await asyncio.sleep(60)
        assert not searches.call_count


async def test_far_too_many_services_are_refused_before_any_is_converted(monkeypatch):
    assert stack_size.REQUEST_BYTES_MAX == API_BODY_LIMIT
    monkeypatch.setattr(stack_size, "REQUEST_BYTES_MAX", 1 << 20)
    lines = (f"  s{number}: {{image: web}}\n" for number in range(10_000))
    async with simulated_cluster() as cluster:
        cluster.write({"compose.yaml": "services:\n" + "".join(lines)})
        with counting(service_spec, "convert_service") as conversions:
            result = await cluster.attempt("stack plan a")
        assert "its 10,000 services take more than 1 MiB" in result.stderr
        assert not conversions.call_count


@pytest.mark.parametrize("network", [{}, {"network_mode": "host"}, {"network_mode": "none"}])
def test_no_service_is_smaller_than_the_early_refusal_assumes(network, tmp_path):
    service = {"image": "a", "deploy": {"mode": "global"}, **network}
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"a": service}}))
    project = load_project(LoadOptions(tmp_path, name="x"), {}, Path.read_bytes)
    [spec] = convert_stack(project, "x")["Services"]
    assert len(json.dumps(spec, separators=(",", ":"))) > stack_size.SERVICE_BYTES_MIN
