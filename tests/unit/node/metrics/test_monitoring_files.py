"""Compares the alerts and the dashboard of docs/monitoring/ with the code."""

import json
import re

import yaml

from tests.support.paths import ROOT

MONITORING = ROOT / "docs/monitoring"


def test_alerts_and_dashboard_use_metrics_that_exist():
    source = (
        "".join(path.read_text() for path in (ROOT / "node/metrics").glob("*_metrics.py"))
        + (ROOT / "node/metrics/collector.py").read_text()
    )
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
    expressions = [rule["expr"] for rule in rules]
    expressions += [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    used = {
        name for text in expressions for name in re.findall(r"\b(?:shoal|swarm|engine)_\w+", text)
    }
    assert len(used) > 20
    for name in used:
        end = re.sub("^shoal_(node|container|service)_|^swarm_manager_|_(bucket|total)$", "", name)
        assert end in source, name
