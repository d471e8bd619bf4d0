"""A dry run names all that would make a deployment fail, at once, and changes nothing."""

import itertools
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.compose import project, stack_spec
from common.model.deployment import SUCCEEDED, Deployment
from common.model.host_paths import PathsFoundOnNode
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.api.stacks import Stacks
from manager.deployments import losses

PATH = "/shoal/stacks/app/deployments"
# Keys of a service, each with words of its problem
FAULTS = {
    "ports: ['80:3000']": 'write "shoal.route: HOST:3000" under deploy: labels:',
    "privileged: true": 'service_rights = ["privileged"]',
    "deploy: {placement: {constraints: [node.labels.a == b]}}": "node.labels.a == b",
    "mem_reservation: 9000g": "lower deploy: resources: reservations:",
    "platform: linux/s390x": "correct platform:",
    "volumes: ['/srv/gone.conf:/a:ro']": "has /srv/gone.conf",
    "devices: [/dev/gone]": "has /dev/gone",
    "secrets: [gone]": "shoal secret create gone FILE",
    "configs: [gone]": "shoal config create gone FILE",
    "networks: [gone]": "shoal network create --driver overlay gone",
    "volumes: ['/var/run/docker.sock:/s']": "add: --docker-socket ",
    "scale: 9, ports: ['127.0.0.1:81:80']": "write replicas: 1",
    "cap_add: [FLY]": "FLY",
}


def request(*services):
    text = "services:\n" + "".join(
        f"  s{n}: {{image: a, {one}}}\n" for n, one in enumerate(services)
    )
    for kind in ("secrets", "configs", "networks", "volumes"):
        text += f"{kind}: {{gone: {{external: true}}}}\n"
    files = project.LoadOptions(Path("/p"), (Path("c.yaml"),))
    found = project.load_project(
        files, {}, lambda path: text.encode() if path.name == "c.yaml" else b""
    )
    return {"Stack": stack_spec.convert_stack(found, "app")}


async def check(api, *services):
    return await api.admin("POST", f"{PATH}?dryRun=1&checkOnly=1", request(*services))


@pytest.fixture(autouse=True)
def paths_of_nodes(monkeypatch):
    async def ask(_, nodes, paths):
        return [
            PathsFoundOnNode(node_id=one.id, hostname="", found={"/srv/a": "file"}) for one in nodes
        ]

    monkeypatch.setattr("node.api.cluster.stack_preflight.query_host_paths", ask)


async def test_no_problem_hides_another(api):
    for chosen in (*itertools.combinations(FAULTS, 2), FAULTS):
        text = "\n".join((await check(api, *chosen))["Problems"])
        assert {fault for fault, words in FAULTS.items() if words in text} == set(chosen), text
    assert "app" not in [one["Name"] for one in await api.admin("GET", "/shoal/stacks")]


async def test_a_plan_names_all_problems_of_one_service(api):
    chosen = list(FAULTS)[:6] + list(FAULTS)[7:10]
    body = request(", ".join(chosen))
    status, text = await api.call("admin", "POST", f"{PATH}?dryRun=1", body, stacks=("*",))
    assert status == 400
    assert [one for one in chosen if FAULTS[one] not in json.loads(text)["message"]] == []


@pytest.mark.parametrize("device", ["/srv/a", "/p/data"])
async def test_a_new_volume_needs_the_directory_that_it_binds(api, device):
    body = request("volumes: ['gone:/d']")
    (mount,) = body["Stack"]["Services"][0]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    options = {"type": "none", "o": "bind", "device": device}
    mount["VolumeOptions"] = {"DriverConfig": {"Options": options}}
    found = await api.admin("POST", f"{PATH}?dryRun=1&checkOnly=1", body)
    assert (f"no node has {device}" in str(found["Problems"])) == (device == "/p/data")


async def test_what_can_work_is_no_problem(api):
    mounts = "volumes: ['/srv/a:/a:ro', '/etc/timezone:/etc/timezone:ro']"
    found = await check(api, mounts, "scale: 0, privileged: true", "ports: ['127.0.0.1:5432:5432']")
    assert found == {"Problems": [], "IsRefused": False, "Risks": [], "Losses": []}


@pytest.mark.parametrize("query", ["", "?dryRun=1", "?dryRun=1&checkOnly=1"])
@pytest.mark.parametrize("route", ["deployments", "rollback"])
async def test_a_request_is_prepared_and_reviewed_once(api, monkeypatch, route, query):
    def count(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.append(name) or function(*args))

    await api.admin("POST", PATH, request("init: true"))
    [first] = api.store.view().find(Deployment, stack="app")
    await api.store.update(lambda tx: tx.put(replace(first, state=SUCCEEDED)))
    await api.admin("POST", PATH, request("init: false"))
    calls = []
    count(Stacks, "prepare_spec")
    count(losses, "review_proposal")
    body = request("tty: true") if route == "deployments" else {"To": 1}
    await api.admin("POST", f"/shoal/stacks/app/{route}{query}", body)
    assert calls == ["prepare_spec", "review_proposal"]


async def test_a_stuck_service_does_not_block_its_stack(api):
    await api.admin("POST", PATH, request("privileged: true"))
    found = await check(api, "privileged: true", "init: true")
    assert (found["Problems"], len(found["Risks"])) == ([], 1)


@pytest.mark.parametrize(
    ("keys", "words"),
    [("ports: ['15432:5432']", '"127.0.0.1:15432:5432"'), ("volumes: ['gone:/a']", "starts empty")],
)
async def test_a_risk_is_named_once(api, keys, words):
    [risk] = (await check(api, keys))["Risks"]
    assert words in risk
    await api.admin("POST", PATH, request(keys))
    assert (await check(api, keys))["Risks"] == []


async def test_the_role_deploy_learns_all_that_it_may_not_use_but_no_path(api):
    audited = []
    api.daemon.swarm.member = SimpleNamespace(audit=SimpleNamespace(add=audited.append))
    body = request("cap_add: [NET_ADMIN], volumes: ['/srv/gone:/a']", "ports: ['53:53']")
    _, text = await api.call(
        "deploy", "POST", f"{PATH}?dryRun=1&checkOnly=1", body, stacks=("app",)
    )
    assert ["needs the role admin" in one for one in json.loads(text)["Problems"]] == [True] * 3
    assert len(audited) == 1


SOCKET = "volumes: ['/var/run/docker.sock:/s']"


async def test_a_service_that_is_stuck_without_the_socket_is_told_the_flag(api):
    await api.admin("POST", PATH, request(SOCKET))
    found = await check(api, SOCKET)
    assert not found["Problems"]
    assert "--docker-socket" in str(found["Risks"])


async def test_a_dropped_route_is_a_risk_unless_another_service_takes_it(api):
    routed = "deploy: {labels: {shoal.route: 'a.test:80'}}"
    await api.admin("POST", PATH, request(routed))
    (risk,) = (await check(api, ""))["Risks"]
    assert "app_s0 loses its route a.test" in risk
    assert (await check(api, "", routed))["Risks"] == []


async def test_a_missing_external_volume_names_similar_ones(api):
    copies = (VolumeCopy(node_id="n1", state=CopyState.USED),)
    names = "warehouse_gone", "gnoe", "uploads"
    await api.store.update(lambda tx: [tx.put(VolumeRecord(id=n, copies=copies)) for n in names])
    found = await check(api, "volumes: ['gone:/data']")
    assert "(similar volumes: warehouse_gone, gnoe)" in json.dumps(found)
