"""Checks that a real Prometheus finds the nodes of a cluster, and notices a lost one."""

import json
import re
import shutil
import subprocess
import urllib.parse
from pathlib import Path

import pytest

from common.protocol.usage_history import LENGTH
from lab import images
from lab.api import wait_until
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Debian's prometheus is missing"),
]

SETTINGS = {"metrics_addr": "0.0.0.0:9323"}
MONITORING = ROOT / "docs/monitoring"


class Prometheus:
    """Prometheus on a lab machine, with the files from the docs, but shorter intervals."""

    def __init__(self, machine, directory: Path):
        settings = (MONITORING / "prometheus.yml").read_text()
        settings = settings.replace("15s", "1s").replace(
            "unix:///run/shoal/shoal.sock", machine.host
        )
        (directory / "prometheus.yml").write_text(settings.replace("15s", "1s"))
        rules = (MONITORING / "alerts.yml").read_text()
        (directory / "alerts.yml").write_text(re.sub("for: .*", "for: 0s", rules))
        self.machine = machine
        self.command = [
            "prometheus",
            f"--config.file={directory}/prometheus.yml",
            f"--storage.tsdb.path={directory}/data",
            "--web.listen-address=127.0.0.1:9090",
        ]

    def __enter__(self):
        command = self.machine.enter(self.command)
        self.process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(30)

    def get(self, path, **query):
        url = f"http://127.0.0.1:9090/api/v1/{path}?{urllib.parse.urlencode(query)}"
        return json.loads(self.machine.exec("busybox", "wget", "-qO-", url))["data"]

    def value(self, expression):
        """Return the value of `expression`; None if it does not have exactly one."""
        found = self.get("query", query=expression)["result"]
        return float(found[0]["value"][1]) if len(found) == 1 else None

    def alerts(self):
        return {alert["labels"]["alertname"] for alert in self.get("alerts")["alerts"]}


def test_prometheus_finds_all_nodes_and_reports_a_lost_node(cluster, tmp_path):
    cluster.up(machines=3)
    cluster.load(images.web_archive(tmp_path, 1))
    first, _, third = cluster.machines
    spec = {
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}},
        "Mode": {"Replicated": {"Replicas": 3}},
    }
    first.api.post("/services/create", spec)
    nodes = {node["ID"] for node in first.api.get("/nodes")}
    wait_until(lambda: first.api.get("/shoal/usage-history").keys() == nodes, "all answer", 60)
    assert len(first.api.get("/shoal/usage-history", service="web")["CPUs"]) == LENGTH
    with Prometheus(first, tmp_path) as prometheus:
        wait_until(lambda: prometheus.value("sum(up)") == 3, "all nodes answer", 60)
        running = 'max(shoal_service_replicas_running{service="web"})'
        wait_until(lambda: prometheus.value(running) == 3, "all tasks run", 60)
        memory = 'count(shoal_container_memory_bytes{service="web"} > 0)'
        wait_until(lambda: prometheus.value(memory) == 3, "the containers are measured", 60)
        # alerts that fire if the computer that runs the tests is almost full
        full = {"ShoalDiskAlmostFull", "ShoalMemoryAlmostFull"}
        wait_until(lambda: prometheus.alerts() <= full, "no alert is left from the start", 60)

        dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
        for panel in dashboard["panels"]:
            for target in panel["targets"]:
                # raises an error if the expression is invalid
                prometheus.get("query", query=target["expr"])

        third.kill()
        lost = {"ShoalNodeDown", "ShoalManagerLost", "ShoalDaemonGone"}
        wait_until(lambda: lost <= prometheus.alerts(), "the alerts fire", 60)
