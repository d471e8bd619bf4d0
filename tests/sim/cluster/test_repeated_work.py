"""The leader's work grows no faster than the job. These tests count calls, and measure no time."""

import asyncio
import contextlib
import json
import re
from pathlib import Path
from unittest.mock import patch

import pytest

from cli.deploy import stack_size
from common.compose import service_spec, variable_usage
from common.compose.project import LoadOptions, load_project
from common.compose.section_reader import Section
from common.compose.stack_spec import convert_stack
from common.model.deployment import Deployment
from common.model.service import Service, ServiceSpec
from common.volumes import service_kind
from manager import role_manager
from manager.acme import dns_lookup, https_checks
from manager.api import services as service_api
from manager.api import stack_stop
from manager.backups import coverage
from manager.backups.restore import recovery_groups
from manager.deployments import health_rule
from manager.diagnosis import service_problems
from manager.dispatcher.assignments import endpoint_tracker
from manager.dry_run.planner import Planner
from manager.orchestrator import dependencies, volume_home_reconciler
from manager.routes import listing, monitor
from manager.scheduler import scheduler
from manager.specs import extensions, local_volumes
from manager.verdicts import progress
from manager.volume_operations import drain_moves, move_plan
from manager.volume_rules import consumers, record_updates, sharing, stale_dumps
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


def test_many_labels_are_searched_once_for_the_settings():
    labels = {f"label{number}": "1" for number in range(100)} | {"shoal.volumes": "home"}
    spec = ServiceSpec(name="web", labels=labels)
    with patch.object(extensions, "_read", wraps=extensions._read) as reads:
        assert [extensions.parse_stored(spec).volumes for _ in range(3)] == ["home"] * 3
    assert reads.call_count == 1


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


async def test_alerts_check_services_and_volumes_again_only_after_a_change(monkeypatch, tmp_path):
    BackupRepository(monkeypatch)
    async with simulated_cluster() as cluster:
        await deploy_stores(cluster, 1, 1)
        await cluster.shoal(f"backup enable {tmp_path}/repository --kit {tmp_path}/kit")
        await cluster.shoal("alert add http://chat.test:8099/hook")
        await asyncio.sleep(120)
        with (
            counting(service_problems, "check_service") as services,
            counting(coverage, "intervals") as volumes,
        ):
            await asyncio.sleep(60)
            assert (services.call_count, volumes.call_count) == (0, 0)
            await cluster.shoal("node update --label-add disk=ssd m1")
            await asyncio.sleep(60)
            assert (services.call_count, volumes.call_count) == (1, 1)


async def test_roles_are_planned_once_in_an_idle_minute_and_at_once_after_a_change():
    async with simulated_cluster(workers=1) as cluster:
        await asyncio.sleep(10)
        with counting(role_manager, "plan_role_changes") as plans:
            await asyncio.sleep(60)
            assert plans.call_count == 1
            await cluster.shoal("node update --label-add disk=ssd w1")
            await asyncio.sleep(0.1)
            assert plans.call_count == 2


async def test_the_visits_of_a_diagnosis_read_the_name_servers_once():
    async with simulated_cluster() as cluster:
        labels = {"shoal.route": "a.test:80,b.test:80,c.test:80"}
        await deploy_stores(cluster, 1, 1, deploy={"labels": labels})
        await cluster.settle()
        with counting(dns_lookup, "_servers") as reads, counting(https_checks, "visit") as visits:
            await cluster.shoal("why")
        assert (reads.call_count, visits.call_count) == (1, 3)


async def test_probes_do_not_list_the_routes_of_a_service_again():
    async with simulated_cluster() as cluster:
        await deploy_stores(cluster, 1, 1, deploy={"labels": {"shoal.route": "a.test:80"}})
        await cluster.shoal("why")
        with counting(listing, "_served") as routes:
            await cluster.shoal("why")
        assert not routes.call_count


async def test_the_task_of_a_service_with_many_volumes_is_not_noted_in_each_pass(monkeypatch):
    monkeypatch.setattr(volume_home_reconciler, "PER_PASS", 2)
    async with simulated_cluster() as cluster:
        await deploy_stores(cluster, 1, 20)
        with counting(record_updates, "record_running_task") as notes:
            await cluster.shoal("service update --label-add team=a a_s0")
            await asyncio.sleep(5)
        assert notes.call_count == 1


def plain_services(count):
    return {f"s{n}": {"image": "web:1"} for n in range(count)}


@contextlib.contextmanager
def costs_of(owner, name, total):
    """Yield by how much each call raises `total()`."""
    costs, function = [], getattr(owner, name)

    def measure(*args):
        before = total()
        result = function(*args)
        costs.append(total() - before)
        return result

    with patch.object(owner, name, measure):
        yield costs


@pytest.mark.parametrize(
    ("command", "owner", "name"),
    [("start", stack_stop, "start_service"), ("rm", service_api, "mark_service_removed")],
)
async def test_the_runs_of_a_service_are_found_without_reading_the_others(
    monkeypatch, command, owner, name
):
    async with simulated_cluster() as cluster:
        await deploy(cluster, "a", plain_services(5))
        await cluster.shoal("stack stop a")
        reads = count_reads(monkeypatch)
        with costs_of(owner, name, lambda: reads[Service]) as costs:
            await cluster.shoal("stack", command, "a")
        assert costs == [0] * 5


async def test_a_task_that_nothing_awaits_costs_no_search_among_the_steps(monkeypatch):
    reads, steps = [], Deployment.all_steps.fget
    monkeypatch.setattr(Deployment, "all_steps", property(lambda d: reads.append(d) or steps(d)))
    async with simulated_cluster() as cluster:
        with costs_of(health_rule, "_is_awaited", lambda: len(reads)) as costs:
            await deploy(cluster, "a", plain_services(2))
        assert set(costs) == {0}


async def test_a_stack_that_stops_looks_for_no_proxies_among_its_services():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "a", plain_services(3))
        with counting(endpoint_tracker, "possible_proxies") as searches:
            await cluster.shoal("stack stop a")
        assert [call.args[1] for call in searches.call_args_list] == [{}] * 3


async def test_a_task_that_returns_to_its_node_is_not_classified_for_a_stale_dump():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "a", plain_services(2))
        await cluster.shoal("stack stop a")
        with (
            counting(stale_dumps, "has_stale_dump") as questions,
            counting(stale_dumps, "may_be_cache") as kinds,
        ):
            await cluster.shoal("stack start a")
        assert (questions.call_count, kinds.call_count) == (2, 0)


async def test_the_look_that_ends_a_deployment_evaluates_each_step_once():
    async with simulated_cluster() as cluster:
        with calls_by_view(progress, "evaluate_deploy_step") as looks:
            await deploy(cluster, "a", plain_services(3))
        assert max(looks.values()) == 3


async def test_a_diagnosis_lists_volumes_and_working_routes_once():
    async with simulated_cluster() as cluster:
        await deploy_stores(cluster, 1, 1, deploy={"labels": {"shoal.route": "a.test:80"}})
        with (
            counting(local_volumes, "volume_record_names") as volumes,
            counting(monitor, "_watched_pages") as pages,
        ):
            await cluster.shoal("why")
        assert (volumes.call_count, pages.call_count) == (1, 1)


async def test_a_new_stack_is_not_searched_for_lost_variables():
    async with simulated_cluster() as cluster:
        cluster.write({"compose.yaml": json.dumps({"services": plain_services(1)})})
        with counting(variable_usage, "_env") as comparisons:
            await cluster.shoal("stack plan a")
        assert not comparisons.call_count


def test_few_of_the_keys_that_a_service_lacks_are_read_twice(tmp_path):
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": plain_services(100)}))
    project = load_project(LoadOptions(tmp_path, name="x"), {}, Path.read_bytes)
    with counting(Section, "get_raw") as reads:
        convert_stack(project, "x")
    assert reads.call_count < 100 * 160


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


async def test_a_reservation_that_fits_nowhere_is_not_tried_again_and_again():
    """Only a task that waits beside its old one is retried by a timer."""
    async with simulated_cluster() as cluster:
        await cluster.shoal("service create --name web --reserve-memory 5G web:1")
        await cluster.shoal("service create --detach --name late --reserve-memory 5G web:1")
        await asyncio.sleep(20)
        with counting(scheduler.Scheduler, "_retry_later") as attempts:
            await asyncio.sleep(30)
        assert len(cluster.running()) == 1
        assert attempts.call_count < 3
