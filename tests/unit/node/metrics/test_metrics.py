"""Tests the metrics for Prometheus."""

import asyncio
import json
import re
import shutil
import subprocess
from types import SimpleNamespace

import pytest
from aiohttp import ClientSession
from msgspec.structs import replace

from common.histogram import Histogram
from common.model.container import ContainerCreate
from common.model.service import UpdateStatus
from common.model.task import TaskState
from node.listeners.unauthenticated_limits import max_connections
from node.metrics.collector import MetricsCollector, serve_metrics
from node.metrics.engine_metrics import network_drift_metrics
from node.metrics.prometheus_text import Metric, gauge, render
from tests.support import build
from tests.support.api_daemon import api_daemon
from tests.support.paths import ROOT
from tests.support.ports import free_port
from worker.network.drift import Drift, DriftCounters


@pytest.fixture
async def daemon(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        yield daemon


def values(text: bytes) -> dict[str, float]:
    lines = [line for line in text.decode().splitlines() if not line.startswith("#")]
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}


def test_metrics_are_written_in_the_text_format_of_prometheus():
    delay = Histogram()
    for seconds in (-1, 0.005, 0.3, 99):
        delay.observe(seconds)
    text = render(
        [
            gauge("a_b", "One\nline.", 1, name='we"b\\\n'),
            Metric("left_out", "No values.", "gauge", []),
            Metric("d_seconds", "A delay.", "histogram", [({"x": "y"}, delay)]),
        ]
    ).decode()
    assert text.startswith(
        '# HELP a_b One\\nline.\n# TYPE a_b gauge\na_b{name="we\\"b\\\\\\n"} 1\n# HELP d_seconds'
    )
    assert "left_out" not in text
    assert 'd_seconds_bucket{x="y",le="0.005"} 2\n' in text
    assert 'd_seconds_bucket{x="y",le="0.5"} 3\n' in text
    assert 'd_seconds_bucket{x="y",le="1"} 3\n' in text
    assert 'd_seconds_bucket{x="y",le="+Inf"} 4\n' in text
    assert 'd_seconds_sum{x="y"} 99.305\n' in text
    assert 'd_seconds_count{x="y"} 4\n' in text


@pytest.mark.parametrize(
    ("state", "is_stopped", "is_shown"),
    [("updating", False, True), ("updating", True, False), ("paused", True, True)],
)
async def test_the_update_of_a_stopped_service_does_not_run(daemon, state, is_stopped, is_shown):
    web = replace(build.service("web"), update_status=UpdateStatus(state=state))
    await daemon.manager.store.update(
        lambda tx: tx.put(replace(web, stopped_at=tx.now if is_stopped else None))
    )
    found = values(await MetricsCollector(daemon).prometheus_text())
    assert (f'shoal_service_update{{service="web",state="{state}"}}' in found) == is_shown


async def test_metrics_include_nodes_tasks_and_services_of_the_cluster(daemon):
    web = build.service("web", replicas=3, labels={"com.docker.stack.namespace": "shop"}, cpus=0.5)
    await daemon.manager.store.update(
        lambda tx: [
            tx.put(web),
            tx.put(build.task(web, slot=1, node="web", state=TaskState.RUNNING)),
            tx.put(build.task(web, slot=2, state=TaskState.PENDING)),
        ]
    )
    found = values(await MetricsCollector(daemon).prometheus_text())
    assert found['swarm_manager_nodes{state="ready"}'] == 1
    assert found['swarm_manager_tasks_total{state="running"}'] == 1
    assert found["shoal_tasks_without_node"] == 1
    assert found['shoal_service_replicas_wanted{service="web",stack="shop"}'] == 3
    assert found['shoal_service_replicas_running{service="web",stack="shop"}'] == 1
    assert found['shoal_node_reserved_cpus{node="web",node_id="web"}'] == 0.5
    assert found["engine_daemon_engine_cpus_cpus"] >= 1
    assert found['engine_daemon_container_states_containers{state="running"}'] == 0
    assert (
        0
        < found["shoal_machine_memory_available_bytes"]
        < found["engine_daemon_engine_memory_bytes"]
    )


@pytest.mark.parametrize("part", ["links", "a new part"])
def test_differences_in_all_parts_of_the_network_state_are_reported(part):
    counts = DriftCounters()
    counts.record([Drift(part, "", ("up", "shoal0"), missing=True)])
    found = values(render(network_drift_metrics(SimpleNamespace(counts=counts), 7)))
    assert found["shoal_overlay_refused_packets_total"] == 7
    assert found[f'shoal_network_differences_total{{part="{part}"}}'] == 1
    assert found['shoal_network_differences_total{part="tunnel"}'] == 0


async def test_the_metrics_address_serves_only_the_metrics(daemon):
    address = f"127.0.0.1:{free_port()}"
    async with serve_metrics(daemon, address), ClientSession(f"http://{address}") as client:
        answer = await client.get("/metrics")
        assert answer.status == 200
        assert "swarm_manager_leader 1\n" in await answer.text()
        assert (await client.get("/containers/json")).status == 404
        assert (await client.post("/metrics")).status == 405
        host, port = address.split(":")
        flood = [await asyncio.open_connection(host, port) for _ in range(max_connections() // 4)]
        assert await flood[0][0].read() == b""
        async with ClientSession(f"http://{address}") as later:
            assert (await later.get("/metrics")).status == 200
        for _, writer in flood:
            writer.close()
            await writer.wait_closed()


@pytest.mark.extra_programs
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is missing: install prometheus")
async def test_promtool_finds_no_error_in_the_metrics(daemon):
    text = await MetricsCollector(daemon).prometheus_text()
    checked = await asyncio.to_thread(  # noqa: TID251
        subprocess.run, ["promtool", "check", "metrics"], input=text, capture_output=True
    )
    faults = [
        line
        for line in checked.stderr.decode().splitlines()
        if not re.match(r"(swarm|engine)_", line)  # these names come from Docker
    ]
    assert faults == []


@pytest.mark.extra_programs
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is missing: install prometheus")
@pytest.mark.parametrize(
    ("alert", "series", "cases"),
    [
        pytest.param(
            "ShoalNoLeader",
            ["swarm_manager_leader"],
            {("1x15",): 0, ("1 0x14",): 1, ("1x11 stale",): 1},
            id="a locked manager reports no metrics of the cluster",
        ),
        pytest.param(
            "ShoalContainerOutOfMemory",
            ['up{instance="a"}', 'shoal_container_oom_kills_total{instance="a",container="db"}'],
            {
                ("1x15", "_x12 1x3"): 1,
                ("1x15", "_x12 0 1x2"): 1,
                ("1x15", "_x12 0x3"): 0,
                ("1x15", "1x15"): 0,
                ("0x11 1x3", "_x12 1x3"): 0,  # the kill may be old
            },
            id="a container is killed before its first scrape",
        ),
        pytest.param(
            "ShoalReplicasMissing",
            [
                f'shoal_service_replicas_{name}{{instance="{manager}",service="web"}}'
                for manager in "ab"
                for name in ("wanted", "running")
            ],
            {("3x15", "0x15", "3x15", "3x15"): 1, ("2x15", "2x15", "3x15", "3x15"): 0},
            id="a manager that is cut off reports old figures",
        ),
    ],
)
def test_an_alert_fires(tmp_path, alert, series, cases):
    """`cases` has the values of `series` in each minute, and the number of alerts at the end."""
    firing = f'count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)'
    tests = [
        {
            "interval": "1m",
            "input_series": [
                {"series": name, "values": row} for name, row in zip(series, rows, strict=True)
            ],
            "promql_expr_test": [
                {"expr": firing, "eval_time": "15m", "exp_samples": [{"labels": "{}", "value": n}]}
            ],
        }
        for rows, n in cases.items()
    ]
    rules, path = ROOT / "docs/monitoring/alerts.yml", tmp_path / "test.yml"
    path.write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", path], check=True)


async def test_a_container_that_ended_for_lack_of_memory_reports_the_kill(daemon):
    ref = await daemon.engine.create(ContainerCreate(image="web", cmd=("db",)), "db")
    name, state = 'shoal_container_oom_kills_total{container="db"}', daemon.engine.find(ref).current
    state.status = "exited"
    assert name not in values(await MetricsCollector(daemon).prometheus_text())
    state.oom_killed = True
    assert values(await MetricsCollector(daemon).prometheus_text())[name] == 1


async def test_the_failures_of_a_service_begin_at_zero(daemon):
    """Prometheus does not count the first value of a series as an increase."""
    await daemon.manager.store.update(lambda tx: tx.put(build.service("web")))
    found = values(await MetricsCollector(daemon).prometheus_text())
    assert found['shoal_task_failures_total{service="web"}'] == 0
