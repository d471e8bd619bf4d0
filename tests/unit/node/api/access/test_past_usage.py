"""Tests which nodes count for the usage of a service in the last hour."""

from common.protocol.usage_history import UsageSeries
from tests.support import build


async def test_usage_includes_a_node_that_has_no_task_any_more(api, monkeypatch):
    async def usage_of(nodes, _):
        series = UsageSeries(last=1, cpus=(0.5,), memory=(7.0,))
        return {node.id: series for node in nodes if node.id == "left"}

    await api.store.update(lambda tx: tx.put(build.node("left")))
    monkeypatch.setattr(api.daemon.manager, "resource_usage", usage_of, raising=False)
    assert (await api.admin("GET", "/shoal/usage-history?service=shop_web"))["CPUs"][0] == 0.5
