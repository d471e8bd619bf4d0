"""What touches only the caller's stack is allowed, and a refusal says what to do instead."""

import json
from types import SimpleNamespace

from msgspec.structs import replace

from cli.waiting import route_status
from common.model.node import EngineDescription, Node
from common.model.service import Service
from node.metrics import collector


async def test_metrics_need_all_stacks_but_no_admin(api, monkeypatch):
    async def text(self):
        return " ".join(one.spec.name for one in api.store.view().all(Service)).encode()

    monkeypatch.setattr(collector.MetricsCollector, "prometheus_text", text)
    status, answer = await api.call("discover", "GET", "/metrics", stacks=("*",))
    assert (status, "rival_web" in answer) == (200, True)
    status, answer = await api.call("deploy", "GET", "/metrics")
    assert (status, "rival" in answer) == (403, False)


async def test_docker_build_is_told_how_a_stack_builds(api):
    builder = "/images/create?fromImage=docker.io/moby/buildkit&tag=buildx-stable-1"
    for path in ("/grpc", "/build?version=2", "/build?t=web:2", builder):
        status, text = await api.call("deploy", "POST", path)
        assert (status, "`build:`" in text) == (403, True), text


async def test_volume_rm_removes_only_unused_volumes_of_the_stack(api):
    node = api.store.view().find(Node)[0]
    current = replace(node.description, engine=EngineDescription(engine_version="0.5.0"))
    await api.store.update(lambda tx: tx.put(replace(node, description=current)))
    api.daemon.swarm.node_id = node.id
    assert (await api.call("deploy", "DELETE", "/volumes/rival_data"))[0] == 404
    assert (await api.call("deploy", "DELETE", "/volumes/rival_data?force=1"))[0] == 204
    assert (await api.call("view", "DELETE", "/volumes/shop_data"))[0] == 403
    status, text = await api.call("deploy", "DELETE", "/volumes/shop_data?force=1")
    assert (status, "shop_web needs volume" in text) == (409, True), text
    await api.admin("DELETE", "/services/shop_web")
    assert await api.call("deploy", "DELETE", "/volumes/shop_data") == (204, "")
    left = {one["Name"] for one in (await api.admin("GET", "/volumes"))["Volumes"]}
    assert ("shop_data" in left, "rival_data" in left) == (False, True)


async def test_the_command_checks_the_routes_of_a_stack_without_seeing_the_proxy(api):
    answers = {
        "/shoal/routes": await api.call("deploy", "GET", "/shoal/routes?stack=shop"),
        "/services": await api.call("deploy", "GET", '/services?filters={"name":["shoal-proxy"]}'),
        "/shoal/problems": await api.call("deploy", "GET", "/shoal/problems?service=shoal-proxy"),
    }

    def get(path, **_):
        status, text = answers[path]
        assert status == 200, text
        return json.loads(text)

    found = route_status.fetch_route_statuses(SimpleNamespace(get=get), "shop")
    assert [one["Name"] for one in found] == ["shop.test"]
