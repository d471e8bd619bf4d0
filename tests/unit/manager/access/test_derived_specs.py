"""What loops and nodes derive from a spec has no more rights than the author of the spec."""

import base64
import io
import json
import tarfile
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.docker.image_reference import parse
from common.errors import Forbidden
from common.model.extension_labels import STACK
from common.model.node import Node, NodeDescription
from common.model.service import Service
from common.model.task import Task, TaskState
from common.volumes import anonymous_volumes
from node.listeners.leader_proxy import CALLER_HEADER
from tests.support import build
from tests.unit.node.api.access.backup_job import back_up_by
from tests.unit.node.api.access.conftest import encoded, service, stack
from tests.unit.node.api.access.spec_parts import AS_BIND, BIND, JOB, image, spec_of, volume
from worker.agent.container_config import container_create_args
from worker.network.model import ISOLATED

HOST_VOLUME = volume("shop_hostvol", DriverConfig=AS_BIND)


def backed_up(by):
    return {"shoal.backup": "0 3 * * *", "shoal.backup.by": by}


def login(password):
    text = json.dumps({"username": "u", "password": password})
    return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()}


async def create(api, *specs, **more):
    for spec in specs:
        await api.admin("POST", "/services/create", spec, **more)


async def test_no_job_takes_the_place_of_an_admins_backup_job(api):
    db = service("shop_db", labels=backed_up("keeper"), **HOST_VOLUME)
    await create(api, service("keeper", "") | JOB, db)
    for name in ("shop_keeper", "shop_db-backup", "shop_db-restore"):
        assert (await api.deploy(service(name) | JOB))[0] == 403, name
    assert (await api.deploy(service("shop_keeper")))[0] == 201  # the label means only jobs


@pytest.mark.parametrize(
    ("mounts", "status"),
    [(HOST_VOLUME, 403), (volume("rival_data"), 403), (volume("shop_data"), 200)],
)
async def test_a_backup_job_is_judged_with_the_volumes_that_it_will_get(api, mounts, status):
    db = service("shop_db", labels=backed_up("keeper"), CapabilityAdd=["SYS_TIME"], **mounts)
    await create(api, service("shop_keeper") | JOB, db)
    assert (await api.update("deploy", "shop_keeper", image("web:2")))[0] == status


async def test_the_job_that_backs_up_another_stack_is_no_template(api):
    await create(api, service("saver", "", {"shoal.open_to": "*", "shoal.apart": "web"}) | JOB)
    job = await back_up_by(api, "saver")
    assert "shoal.apart" not in job.spec.labels
    borrower = service("rival_new", "rival", backed_up(job.spec.name))
    assert (await api.deploy(borrower, stacks=("rival",)))[0] == 404


@pytest.mark.parametrize("label", ["shoal.depends_on", "shoal.near", "shoal.apart"])
async def test_a_name_in_a_label_stays_within_its_stack(api, label):
    await create(api, service("rival_x", "rival", {label: "db"}))
    assert (await api.deploy(service("db")))[0] == 403
    assert (await api.deploy(service(labels={label: "rival_later"})))[0] == 404
    assert (await api.deploy(service(labels={label: "later"})))[0] == 201
    assert (await api.deploy(service("shop_later")))[0] == 201
    assert (await api.call("deploy", "DELETE", "/services/shop_later"))[0] == 200


@pytest.mark.parametrize("is_previous", [False, True])
async def test_a_removal_gives_a_name_no_foreign_meaning(api, is_previous):
    assert (await api.deploy(service("shop_rival_web")))[0] == 201
    back = {"UpdateConfig": {"FailureAction": "rollback"}}
    assert (await api.deploy(service(labels={"shoal.apart": "rival_web"}) | back))[0] == 201
    if is_previous:
        await api.update("deploy", "shop_new", lambda spec: spec["Labels"].pop("shoal.apart"))
    assert (await api.call("deploy", "DELETE", "/services/shop_rival_web"))[0] == 404


@pytest.mark.parametrize(("container", "status"), [(BIND, 403), ({}, 201)])
@pytest.mark.parametrize("label", ["shoal.route.password", "shoal.route.x.password"])
async def test_only_who_could_deploy_a_service_chooses_its_password(api, container, status, label):
    secret = {"Name": "pw", "Labels": {"shoal.open_to": "shop"}, "Data": encoded("ann:first")}
    await api.admin("POST", "/secrets/create", secret)
    labels = {"shoal.route": "x=admin.test:80", label: "pw"}
    await create(api, service("shop_admin", labels=labels, **container))
    own = {"Name": "shop_pw", "Labels": {STACK: "shop"}, "Data": encoded("ci:second")}
    assert (await api.call("deploy", "POST", "/secrets/create", own))[0] == status


async def test_no_alias_names_a_foreign_service_on_a_shared_network(api):
    def on_front(*aliases):
        return {"Networks": [{"Target": "front", "Aliases": aliases}]}

    front = {"Name": "front", "Driver": "overlay", "Labels": {"shoal.open_to": "*"}}
    await api.admin("POST", "/networks/create", front)
    await create(api, service("auth", "", task=on_front("web")))
    for alias in ("AUTH", "tasks.auth", "auth.front", "rival_db"):
        assert (await api.deploy(service(task=on_front(alias))))[0] == 403, alias
    assert (await api.deploy(service(task=on_front("web", "my_db"))))[0] == 201


async def test_a_volume_counts_as_what_it_will_be(api):
    await create(api, service("shop_db", **HOST_VOLUME), service("shop_eu_db", "shop_eu"))
    for name in ("shop_hostvol", 'shop_hostv{{"ol"}}', 'shop_e{{"u_data"}}'):
        assert (await api.deploy(service(**volume(name))))[0] == 403, name


async def test_a_node_without_a_list_of_volumes_blocks_only_new_ones(api):
    async def add_node(hostname):
        node = Node(id=f"mute{hostname}", description=NodeDescription(hostname=hostname))
        await api.store.update(lambda tx: tx.put(node))

    await add_node("")
    assert (await api.deploy(service("shop_a", **volume("shop_a"))))[0] == 201
    await add_node("old")
    assert (await api.deploy(service("shop_b", **volume("shop_b"))))[0] == 403
    assert (await api.update("deploy", "shop_web", image("web:2")))[0] == 200
    assert (await api.call("deploy", "POST", "/services/shop_web/exec", {"Cmd": ["sh"]}))[0] == 201


async def test_a_kept_anonymous_volume_is_no_right_from_an_admin(api):
    [web] = api.store.view().find(Service, name="shop_web")
    [task] = api.store.view().find(Task, service_id=web.id)
    container = anonymous_volumes.with_names(task.spec.container_spec, {"/store": "f" * 64})
    task = replace(task, spec=replace(task.spec, container_spec=container))
    await api.store.update(lambda tx: tx.put(task))
    assert (await api.call("deploy", "POST", "/services/shop_web/exec", {"Cmd": ["sh"]}))[0] == 201
    assert (await api.update("deploy", "shop_web", image("web:2")))[0] == 200


async def test_the_proxy_is_only_for_admins(api):
    [proxy] = api.store.view().find(Service, name="shoal-proxy")
    task = build.task(proxy, id="proxy", node="node-web", state=TaskState.RUNNING)
    await api.store.update(lambda tx: tx.put(task))
    found = await api.admin("GET", "/services/shoal-proxy")
    image("web:1")(found["Spec"])
    for path, body in (
        ("exec", {"Cmd": ["sh"]}),
        (f"update?version={found['Version']['Index']}", found["Spec"]),
    ):
        path = f"/services/shoal-proxy/{path}"
        status, text = await api.call("deploy", "POST", path, body, stacks=("*",))
        assert (status, "what runs in shoal-proxy" in text) == (403, True)


async def test_a_shared_image_is_known_by_the_name_that_it_was_shared_with(api):
    name = await api.daemon.images.write_shared_manifest(
        ["web:latest"], parse("shoal.invalid/rival_web")
    )
    own = f"shoal.invalid/shop_web:latest@{name.digest}"
    for taken in (own, name.full_name, f"shoal.invalid/web@{name.digest}"):
        assert (await api.deploy(service(Image=taken)))[0] == 404
    await api.daemon.images.write_shared_manifest(["web:latest"], parse("shoal.invalid/shop_web"))
    assert (await api.update("deploy", "shop_web", image(own)))[0] == 200
    assert (await api.update("deploy", "shop_web", image("web:2")))[0] == 200
    await api.daemon.images.remove_shared([name.digest], lambda _: ())
    assert (await api.update("deploy", "shop_web", len, "&rollback=previous"))[0] == 200


async def test_a_plan_may_name_an_image_that_its_own_stack_would_build(api):
    for name, status in (("shop_web", 200), ("rival_web", 404), ("web", 404)):
        spec = service(Image=f"shoal.invalid/{name}:to-be-built")
        assert (await api.call("deploy", "POST", "/services/create?dryRun=1", spec))[0] == status


@pytest.fixture
def _registry(api, monkeypatch):
    async def resolve(_, auth):
        if auth is None or auth.password != "right":
            raise Forbidden("pull access denied")

    monkeypatch.setattr(api.daemon.images, "resolve", resolve)


@pytest.mark.usefixtures("_registry")
async def test_an_admins_stored_login_opens_nothing_new(api):
    theirs = service("rival_x", "rival", Image="registry.test/rival:1")
    mixed = service("rival_y", "rival", Image="registry.test/app:rival")
    own = service("shop_x", Image="registry.test/app:shop")
    await create(api, theirs, mixed, own, headers=login("right"))
    for name in ("rival:1", "app:rival"):
        assert (await api.update("deploy", "shop_x", image(f"registry.test/{name}")))[0] == 403
    assert (await api.update("deploy", "shop_x", image("registry.test/unused:1")))[0] == 200
    [stored] = api.store.view().find(Service, name="shop_x")
    assert [one.repository for one in stored.credentials] == ["registry.test/app"]
    assert (await api.update("deploy", "shop_x", len, "&rollback=previous"))[0] == 200


@pytest.mark.usefixtures("_registry")
async def test_a_stack_deploys_its_private_image_again_and_rolls_it_back(api):
    theirs = service("rival_x", "rival", Image="registry.test/app:1")
    await create(api, theirs, headers=login("right"))
    for tag in "23":
        body = stack("shop") | {
            "Services": [service("shop_web", Image=f"registry.test/app:{tag}")],
            "Credentials": {"shop_web": {"username": "u", "password": "right"}},
        }
        path = "/shoal/stacks/shop/deployments"
        status, text = await api.call("deploy", "POST", path, {"Stack": body})
        assert status < 300, text
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/rollback", {"To": 2})
    assert status < 300, text
    assert spec_of(api, "shop_web").task_template.container_spec.image.endswith(":2")


async def test_no_network_passes_for_one_of_the_node(api):
    for name in ("bridge", "host"):
        spec = {"Name": name, "Driver": "overlay", "Labels": {STACK: "shop"}}
        assert (await api.call("deploy", "POST", "/networks/create", spec))[0] >= 400


async def test_top_takes_only_options_that_cannot_show_the_nodes_processes(api):
    path = "/containers/shop_web.1.shoptask/top?ps_args="
    for options in ("-C x eww -o uid=PID -o args", "auxe", "-eo comm,pid", "-eo pid,environ"):
        assert (await api.call("view", "GET", path + options))[0] == 403
    for options in ("", "aux", "-ef", "-eo pid,user,args"):
        assert (await api.call("view", "GET", path + options))[0] == 409  # it does not run


@pytest.mark.parametrize(
    "dockerfile",
    [
        "FROM scratch\nADD http://127.0.0.1:1/file /",
        "FROM sha256:" + "a" * 64,
        "FROM shoal.invalid/shop_web@DIGEST",
    ],
)
async def test_a_refused_build_is_recorded_as_refused(api, dockerfile):
    name = await api.daemon.images.write_shared_manifest(
        ["web:latest"], parse("shoal.invalid/rival_web")
    )
    sent, context, text = [], io.BytesIO(), dockerfile.replace("DIGEST", name.digest).encode()
    api.daemon.swarm.member = SimpleNamespace(audit=SimpleNamespace(add=sent.append))
    with tarfile.open(fileobj=context, mode="w") as tar:
        info = tarfile.TarInfo("Dockerfile")
        info.size = len(text)
        tar.addfile(info, io.BytesIO(text))
    caller = {"Name": "ci", "Via": "access", "Role": "deploy", "Stacks": ["shop"]}
    headers = {CALLER_HEADER: json.dumps(caller)}
    async with api.client.post("/build", data=context.getvalue(), headers=headers) as answer:
        assert "Successfully built" not in await answer.text()
    [record] = sent
    assert (record.action, record.refused) == ("build", True)
    assert record.stack == ("" if "DIGEST" in dockerfile else "shop")


async def test_a_label_may_name_a_service_that_its_deployment_still_holds(api):
    labels = backed_up("keeper") | {"shoal.apart": "late_web"}
    after = {"shoal.depends_on": "migrate:completed"}
    services = [
        service("shop_db", labels=labels, **volume("shop_data")),
        service("shop_migrate", labels={"shoal.depends_on": "db"}) | JOB,
        service("shop_keeper", labels=after) | {"Mode": {"ReplicatedJob": {"TotalCompletions": 0}}},
        service("shop_late_web", labels=after),
    ]
    body = {"Stack": stack("shop") | {"Services": services}}
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/deployments", body)
    assert status < 300, text
    assert (spec_of(api, "shop_late_web"), spec_of(api, "shop_db") is None) == (None, False)


async def test_templates_of_others_leave_a_stack_its_volumes(api):
    await create(api, service("shop_db", **volume("shop_{{.Task.Slot}}")))
    nfs = volume("{{.Service.Name}}-data", DriverConfig=AS_BIND)
    await create(api, service("shop_eu_db", "shop_eu"))
    await api.report_volumes(plain=("shop_data",), stacks={"shop_data": "shop"})
    assert (await api.update("deploy", "shop_db", image("web:2")))[0] == 200
    await create(api, service("rival_x", "rival", **nfs))
    assert (await api.update("deploy", "shop_web", image("web:2")))[0] == 200


async def test_a_backup_job_without_a_network_stays_off_the_bridge(api):
    assert (await api.deploy(service("shop_saver") | JOB))[0] == 201
    job = await back_up_by(api, "saver")
    task = replace(build.task(job), spec=job.spec.task_template, service_annotations=job.spec)
    [bridge] = container_create_args(task, NodeDescription()).attachments
    assert ISOLATED in bridge.options


async def test_a_build_whose_name_no_manager_confirms_is_refused(api):
    built, theirs = (f"sha256:{digit * 64}" for digit in "12")
    await create(api, service("rival_x", "rival", Image=f"shoal.invalid/rival_x@{theirs}"))
    assert (await api.deploy(service(Image=f"shoal.invalid/shop_new@{theirs}")))[0] == 404
    assert (await api.deploy(service(Image=f"shoal.invalid/shop_new@{built}")))[0] == 404


async def test_no_removal_hands_an_admins_volume_to_another_job(api):
    db = service("shop_db", labels=backed_up("keeper"), **HOST_VOLUME)
    await create(api, service("shop_keeper") | JOB, db)
    assert (await api.deploy(service("keeper") | JOB))[0] == 201
    assert (await api.call("deploy", "DELETE", "/services/shop_keeper"))[0] == 403
    assert (await api.call("deploy", "DELETE", "/shoal/stacks/shop"))[0] < 300


async def test_no_removal_chooses_the_password_of_an_admins_service(api):
    labels = {"shoal.route": "admin.test:80", "shoal.route.password": "key"}
    body = stack("shop") | {"Services": [service("shop_admin", labels=labels, **BIND)]}
    await api.admin("POST", "/shoal/stacks/shop", body)
    own = {"Name": "key", "Labels": {STACK: "shop"}, "Data": encoded("ci:second")}
    assert (await api.call("deploy", "POST", "/secrets/create", own))[0] == 201
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop", body | {"Secrets": [own]})
    assert (status, "would mean key" in text) == (403, True), text


async def test_no_removal_chooses_the_job_of_an_admins_held_service(api):
    await create(api, service("shop_keeper") | JOB)
    assert (await api.deploy(service("keeper") | JOB))[0] == 201
    labels = backed_up("keeper") | {"shoal.depends_on": "migrate:completed"}
    services = [service("shop_migrate") | JOB, service("shop_db", labels=labels, **HOST_VOLUME)]
    body = {"Stack": stack("shop") | {"Services": services}}
    plan = await api.admin("POST", "/shoal/stacks/shop/deployments?dryRun=1&checkOnly=1", body)
    body["AcceptedLosses"] = [loss["ID"] for loss in plan["Losses"]]
    await api.admin("POST", "/shoal/stacks/shop/deployments", body)
    assert spec_of(api, "shop_db") is None
    assert (await api.call("deploy", "DELETE", "/services/shop_keeper"))[0] == 403
    assert (await api.call("deploy", "DELETE", "/shoal/stacks/shop"))[0] < 300


@pytest.mark.parametrize("label", ["shoal.route.password", "shoal.route.x.password"])
async def test_no_earlier_password_of_a_foreign_route_comes_back(api, label):
    def key(text):
        labels = {STACK: "shop", "shoal.open_to": "rival"}
        return {"Name": "shop_key", "Labels": labels, "Data": encoded(text)}

    path = "/secrets/shop_key/versions"
    await api.admin("POST", path, key("ann:changed"))
    labels = {"shoal.route": "x=admin.test:80", label: "shop_key"}
    await create(api, service("rival_admin", "rival", labels))
    status, text = await api.call("deploy", "POST", path, key("ann:never shown"))
    assert (status, "protects a route of another stack" in text) == (403, True)


async def test_another_order_of_mounts_and_ulimits_is_no_change(api):
    mounts = [{"Type": "bind", "Source": path, "Target": path} for path in ("/b", "/a")]
    limits = [{"Name": name, "Soft": 99, "Hard": 99} for name in ("nproc", "nofile")]
    await create(api, service(Mounts=mounts, Ulimits=limits))

    def restart(spec):
        spec["TaskTemplate"]["ForceUpdate"] = 1
        spec["TaskTemplate"]["ContainerSpec"].update(Mounts=mounts[::-1], Ulimits=limits[::-1])

    assert (await api.update("deploy", "shop_new", restart))[0] == 200


@pytest.mark.parametrize(
    "right", [{"task": {"Networks": [{"Target": "host"}]}}, volume("rival_data")]
)
async def test_dropping_an_admins_right_opens_no_service(api, right):
    await create(api, service(**right))
    status, text = await api.update("deploy", "shop_new", lambda spec: spec.update(service()))
    assert (status, "has rights from an admin" in text) == (403, True)
