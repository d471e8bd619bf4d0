"""Renames of volumes, paths and services, with the real commands and the real API."""

import json
import re
import shlex
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from common.compose.renamed_volumes import RENAMED_VOLUMES
from common.errors import Conflict
from common.model.base import to_builtins
from common.model.cluster import Cluster
from common.model.deployment import FAILED, Deployment
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.stack import Stack
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.deployments import data_losses
from manager.deployments.contents import snapshot_stack
from manager.specs import local_volumes
from manager.volume_rules import consumers, records
from tests.support import build
from tests.support.team import running_team

PG = "/var/lib/postgresql/data"
FILES = {"settings.json": "{}", "new.json": "{}", "config/settings.json": "{}"}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.enter("checkout", FILES)
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        yield made


def compose(services, **volumes):
    """`services` has the mounts of each. Names with db or pg run PostgreSQL."""
    tree = {"services": {}, "volumes": volumes}
    for name, mounts in services.items():
        image = "postgres:17" if re.search("db|pg", name) else f"{name}:1"
        tree["services"][name] = {"image": image, "volumes": mounts.split()}
        for source in re.findall(r"(?:^| )(\w+):", mounts):
            volumes.setdefault(source, {})
    return json.dumps(tree)


def write_data(tx):
    """Record the volumes of all services, as their tasks would."""
    for service in tx.all(Service):
        for name in local_volumes.volume_record_names(service):
            users = tuple(user.spec.name for user in consumers.services_mounting(tx, name))
            stack = consumers.service_stack(service.spec)
            copy = VolumeCopy(
                node_id="n2", hostname="m2", state=CopyState.USED, users=users, stack=stack
            )
            records.put(tx, replace(records.get(tx, name), copies=(copy,), home="n2", key="k"))


def deploy(team, services, *flags, fails=False, stack="s", checkout="checkout", **volumes):
    team.enter(checkout, {"compose.yaml": compose(services, **volumes)})
    said = team.run(f"stack deploy {stack}", *flags, fails=fails)
    team.update(write_data)
    return said


def places(team):
    """Return the volumes and subpaths that the services mount."""
    specs = snapshot_stack(team.store.view(), "s").services
    mounts = (mount for spec in specs for mount in spec.task_template.container_spec.mounts)
    return {
        f"{mount.source}/{mount.volume_options.subpath if mount.volume_options else ''}".rstrip("/")
        for mount in mounts
    }


def advised(said):
    return shlex.split(" ".join(re.findall(r"add: (--rename-volume \S+)", said)))


RENAMES = {
    "volume": ({"db": f"data:{PG}"}, {"db": f"pgdata:{PG}"}, "data=pgdata"),
    "path": ({"db": f"./db:{PG}"}, {"db": f"./postgres:{PG}"}, "./db=./postgres"),
    "path and service": ({"db": f"./db:{PG}"}, {"pg": f"./pg:{PG}"}, "./db=./pg"),
    "anonymous": ({"files": "/uploads"}, {"media": "/uploads"}, "files-uploads=media-uploads"),
    "anonymous target": ({"web": "/uploads"}, {"web": "/media"}, "web-uploads=web-media"),
    "everything": ({"files": "old:/a"}, {"media": "./new:/b"}, "old=./new"),
    "subdirectory": ({"db": f"./pgdata:{PG}"}, {"db": f"../pgdata:{PG}"}, "./pgdata=../pgdata"),
    "path to volume": ({"db": f"./db:{PG}"}, {"db": f"pgdata:{PG}"}, "./db=pgdata"),
    "volume to path": ({"db": f"data:{PG}"}, {"db": f"./pg:{PG}"}, "data=./pg"),
    "shared": ({"web": "a:/x", "job": "a:/y"}, {"web": "b:/x", "job": "b:/y"}, "a=b"),
    "several": (
        {"db": f"a:{PG}", "web": "./b:/uploads c:/cache"},
        {"pg": f"x:{PG}", "app": "./y:/cache z:/uploads"},
        "a=x ./b=z c=./y",
    ),
    "file": (
        {"web": "data:/data ./settings.json:/app/settings.json"},
        {"web": "data:/data ./new.json:/app/settings.json"},
        "./settings.json=./new.json",
    ),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize(("before", "after", "flags"), RENAMES.values(), ids=RENAMES)
def test_a_rename_stops_and_its_flag_takes_the_data_along(team, before, after, flags):
    deploy(team, before)
    data = places(team)
    said = deploy(team, after, fails=True)
    assert places(team) == data
    assert "which stays on m2" in said
    assert sorted(advised(said)[1::2]) == sorted(flags.split())

    for words in (advised(said), advised(said), ()):
        deploy(team, after, *words)
        assert places(team) == data
    team.enter("other", FILES)
    assert "Nothing differs" in deploy(team, after, checkout="other")
    deploy(team, before)
    assert places(team) == data


def test_a_file_becomes_a_directory(team):
    deploy(team, {"web": "data:/data ./settings.json:/app/config/settings.json"})
    (file,) = places(team) - {"s_data"}
    after = {"web": "data:/data ./config:/app/config"}
    deploy(team, after, *advised(deploy(team, after, fails=True)))
    assert places(team) == {"s_data", file.removesuffix("/settings.json")}


def test_a_renamed_directory_keeps_its_deployed_files(team):
    deploy(team, {"web": "./config:/config"})
    team.enter("other", {"etc/settings.json": "{}"})
    deploy(team, {"web": "./etc:/config"}, "--rename-volume=./config=./etc", checkout="other")
    assert places(team) == {"s_config"}


def test_a_new_service_of_another_client_is_warned_of_the_one_that_it_replaces(team):
    deploy(team, {"web": "/uploads"})
    spec = json.loads(json.dumps(request_with(team, {})["Services"][0]).replace("s_web", "s_media"))
    team.change(Service, lambda service: replace(service, pending_delete=True))
    warnings = team.call("POST", "/services/create", spec)["Warnings"]
    assert "gets volume s_media-uploads at /uploads, without the files of s_web-up" in warnings[0]


def test_no_flag_is_advised_for_a_file_that_the_directory_would_have_under_another_name(team):
    deploy(team, {"web": "data:/data ./new.json:/app/config/settings.json"})
    said = deploy(team, {"web": "data:/data ./config:/app/config"}, fails=True)
    assert "mount ./new.json at /app/config/settings.json again" in said


@pytest.mark.parametrize("old", ["./config", "./config/settings.json"])
def test_a_directory_becomes_a_file(team, old):
    deploy(team, {"web": "./config:/app/config"})
    after = {"web": "./new.json:/app/config/settings.json"}
    assert "./config/settings.json=./new.json" in deploy(team, after, fails=True)
    deploy(team, after, f"--rename-volume={old}=./new.json")
    assert places(team) == {"s_config/settings.json"}


HARMLESS = {
    "removal": ({"db": f"a:{PG}", "web": "b:/x"}, {"web": "b:/x"}),
    "addition": ({"web": "b:/x"}, {"db": f"a:{PG}", "web": "b:/x c:/y"}),
    "service": ({"db": f"a:{PG}"}, {"pg": f"a:{PG}"}),
    "target": ({"web": "a:/x"}, {"web": "a:/y"}),
    "read-only": ({"web": "a:/x"}, {"web": "a:/x:ro b:/y"}),
    "another user stays": ({"web": "a:/x", "job": "a:/x"}, {"web": "a:/x", "new": "b:/y"}),
    "path with the volume's name": ({"db": f"./a:{PG}"}, {"db": f"a:{PG}"}),
}


@pytest.mark.parametrize(("before", "after"), HARMLESS.values(), ids=HARMLESS)
def test_what_loses_nothing_asks_nothing(team, before, after):
    deploy(team, before)
    assert "without the" not in deploy(team, after)


def test_a_volume_without_data_may_be_renamed(team):
    for volume in ("a", "b"):
        team.enter("checkout", {"compose.yaml": compose({"web": f"{volume}:/x"})})
        team.run("stack deploy s")
    assert places(team) == {"s_b"}


def test_a_removal_beside_a_rename_is_no_second_loss(team):
    deploy(team, {"db": f"a:{PG}", "cache": "c:/data"})
    assert advised(deploy(team, {"pg": f"b:{PG}"}, fails=True))[1:] == ["a=b"]


UNFIT = {
    "another keeps it": ({"db": f"a:{PG}", "dump": "a:/x"}, {"db": f"b:{PG}", "dump": "a:/x"}),
    "database target": ({"db": f"a:{PG}"}, {"db": "a:/var/lib/postgresql"}),
    "database unmounted": ({"db": f"a:{PG}"}, {"db": ""}),
    "bind mount": ({"db": f"a:{PG}"}, {"db": f"/srv/db:{PG}"}),
}


@pytest.mark.long_matrix
@pytest.mark.parametrize(("before", "after"), UNFIT.values(), ids=UNFIT)
def test_a_loss_that_no_flag_can_avoid(team, before, after):
    deploy(team, before)
    assert f"mount a at {PG} again" in deploy(team, after, fails=True)
    deploy(team, after, "--accept-losses")
    deploy(team, after)


def test_a_renamed_directory_of_the_nodes_is_a_loss(team):
    deploy(team, {"web": "/srv/a:/x"})
    assert "mount /srv/a at /x again" in deploy(team, {"web": "/srv/b:/x"}, fails=True)


def test_going_back_is_a_loss_except_in_a_rollback_of_an_application(team):
    deploy(team, {"db": f"a:{PG}"})
    assert "use the old name" not in deploy(team, {"pg": f"b:{PG}"}, "--accept-losses")
    assert "without the data of volume s_b" in team.run("stack rollback s", fails=True)
    assert places(team) == {"s_b"}
    assert "without the data of volume s_b" in deploy(team, {"pg": f"a:{PG}"}, fails=True)
    deploy(team, {"pg": f"a:{PG}"}, "--accept-losses")

    deploy(team, {"db": f"a:{PG}", "web": "c:/x"})
    deploy(team, {"db": f"a:{PG}", "web": "d:/x"}, "--accept-losses")
    team.run("stack rollback s")
    assert places(team) == {"s_a", "s_c"}
    for mount in ("d:/x", "d:/other"):
        said = deploy(team, {"db": f"a:{PG}", "web": mount}, fails=True)
        assert "without the data of volume s_c" in said


def test_a_rollback_stops_though_another_service_gets_the_database(team):
    deploy(team, {"db": f"a:{PG}"})
    deploy(team, {"db": f"a:{PG}", "newdb": f"b:{PG}"})
    deploy(team, {"db": f"b:{PG}"}, "--accept-losses")
    assert "without the data of volume s_b" in team.run("stack rollback s", fails=True)
    assert "shoal stack rollback s" in team.run("service rollback s_db", fails=True)
    assert places(team) == {"s_b"}
    team.run("stack rollback s --accept-losses")
    assert places(team) == {"s_a", "s_b"}


def test_two_databases_do_not_swap_their_volumes_unasked(team):
    deploy(team, {"db": f"a:{PG}", "pg": f"b:{PG}"})
    assert "s_a" in deploy(team, {"db": f"b:{PG}", "pg": f"a:{PG}"}, fails=True)


def deploy_web(team, volume, *flags, fails=False, **settings):
    web = {"image": "web:1", "volumes": [f"{volume}:/x"], "deploy": settings}
    tree = {"services": {"web": web}, "volumes": {volume: {}}}
    team.enter("checkout", {"compose.yaml": json.dumps(tree)})
    said = team.run("stack deploy s", *flags, fails=fails)
    team.update(write_data)
    return said


def test_the_label_makes_a_rollback_stop_as_for_a_database(team):
    for volume in "ab":
        deploy_web(team, volume, "--accept-losses", labels={"shoal.stateful": "on"})
    assert "without the data of volume s_b" in team.run("stack rollback s", fails=True)


@pytest.mark.parametrize("has_served", [False, True])
def test_an_automatic_rollback_undoes_only_its_own_change_of_volume(team, has_served):
    def failed(deployment):
        if deployment.number == 1:
            return deployment
        steps = tuple(replace(step, is_ready=has_served) for step in deployment.steps)
        return replace(deployment, state=FAILED, steps=steps)

    deploy(team, {"db": f"a:{PG}"})
    first = snapshot_stack(team.store.view(), "s")
    deploy(team, {"db": f"b:{PG}", "web": ""}, "--accept-losses")
    team.change(Deployment, failed)
    data_losses.check_automatic_rollback(team.store.view(), first)
    deploy(team, {"db": f"b:{PG}", "app": ""})
    team.change(Deployment, failed)
    with pytest.raises(Conflict, match="in volume s_b") if has_served else nullcontext():
        data_losses.check_automatic_rollback(team.store.view(), first)


def test_an_automatic_rollback_ignores_deployments_before_its_target(team):
    deploy(team, {"db": f"b:{PG}"})
    deploy(team, {"db": f"a:{PG}"}, "--accept-losses")
    second = snapshot_stack(team.store.view(), "s")
    deploy(team, {"db": f"b:{PG}"}, "--accept-losses")

    def ended(deployment):
        steps = tuple(replace(step, is_ready=True) for step in deployment.steps)
        state = FAILED if deployment.number == 3 else deployment.state
        return replace(deployment, state=state, steps=steps)

    team.change(Deployment, ended)
    data_losses.check_automatic_rollback(team.store.view(), second)


def test_a_constraint_that_would_start_a_service_empty_needs_confirmation(team):
    team.change(Cluster, lambda cluster: replace(cluster, waits_for_homes=False))
    team.update(lambda tx: tx.put(build.node("m2", id="n2")))
    deploy_web(team, "a")
    deploy_web(team, "a", placement={"constraints": ["node.id==n2"]})
    away = {"constraints": ["node.id!=n2"]}
    assert "without the data of volume s_a" in deploy_web(team, "a", placement=away, fails=True)
    deploy_web(team, "a", "--accept-losses", placement=away)


def test_options_for_a_volume_with_files_need_confirmation(team):
    deploy(team, {"web": "a:/x"})
    options = {"driver_opts": {"type": "nfs", "device": ":/a"}}
    assert "only for a new volume" in deploy(team, {"web": "a:/x"}, fails=True, a=options)
    deploy(team, {"web": "a:/x"}, "--accept-losses", a=options)
    assert "Nothing differs" in deploy(team, {"web": "a:/x"}, a=options)


FIXED = {"name": "uploads"}


@pytest.mark.long_matrix
@pytest.mark.parametrize("services", [{"web": "a:/x"}, {"db": f"a:{PG}"}])
@pytest.mark.parametrize("has_started", [False, True])
def test_a_second_stack_from_the_file_gets_only_an_external_volume(team, services, has_started):
    deploy(team, services, a=FIXED)
    if not has_started:
        team.update(lambda tx: tx.delete(VolumeRecord, "uploads"))
    for command in ("plan", "deploy"):
        said = team.run(f"stack {command} staging", fails=True)
        assert "volume uploads belongs to stack s," in said
    assert "staging" not in team.run("stack ls")
    deploy(team, services, stack="staging", a=FIXED | {"external": True})
    deploy(team, services, stack="preview", a={})
    deploy(team, services, a=FIXED)


@pytest.mark.parametrize(
    ("first", "second", "volume"),
    [
        ({"web": "a:/x"}, {"archive": "a:/x"}, FIXED),
        ({"web": "a:/x:ro"}, {"web": "a:/x:ro"}, FIXED),
        (
            {"web": "a:/x"},
            {"web": "a:/x"},
            FIXED | {"driver_opts": {"type": "nfs", "device": ":/"}},
        ),
    ],
    ids=["another file", "readers", "file server"],
)
def test_stacks_that_mean_to_share_a_name_go_on(team, first, second, volume):
    deploy(team, first, a=volume)
    deploy(team, second, stack="other", a=volume)


def test_a_removed_stack_leaves_its_volume_to_a_new_name_but_to_no_preview(team):
    services = {"web": "a:/x"}
    deploy(team, services, a=FIXED)
    team.run("stack rm s")
    team.update(lambda tx: [tx.delete(Service, one.id) for one in tx.find(Service)])
    said = deploy(team, services, "--expires", "7d", stack="pr", fails=True, a=FIXED)
    assert "volume uploads belongs to stack s," in said
    deploy(team, services, stack="store", a=FIXED)
    assert "belongs to stack store," in deploy(team, services, stack="pr", fails=True, a=FIXED)


def test_the_volume_of_a_failed_deployment_is_not_one_to_go_back_to(team):
    deploy(team, {"web": "a:/x"})
    deploy(team, {"web": "b:/x"}, "--accept-losses")
    team.change(Deployment, lambda old: replace(old, state=FAILED) if old.number == 2 else old)
    team.run("stack rollback s")
    assert advised(deploy(team, {"web": "b:/x"}, fails=True))[1:] == ["a=b"]


def test_a_rename_in_two_deployments(team):
    deploy(team, {"db": f"a:{PG}", "web": ""})
    deploy(team, {"web": ""})
    deploy(team, {"web": "", "cache": "c:/data"})
    after = {"pg": f"b:{PG}", "web": "", "cache": "c:/data"}
    assert advised(deploy(team, after, fails=True))[1:] == ["a=b"]
    deploy(team, after, "--accept-losses")
    deploy(team, after | {"pg2": f"d:{PG}"})


@pytest.mark.parametrize("new", ["b", "./b"])
def test_a_rename_outlasts_env_set_a_rollback_and_a_removal(team, new):
    deploy(team, {"db": f"a:{PG}"})
    after = {"pg": f"{new}:{PG}"}
    deploy(team, after, f"--rename-volume=a={new}")
    team.run("stack env set s A=1")
    assert places(team) == {"s_a"}
    team.run("stack rollback s --to 1 --accept-losses")
    deploy(team, after)
    assert places(team) == {"s_a"}

    team.run("stack rm s")
    team.update(lambda tx: [tx.delete(Service, service.id) for service in tx.all(Service)])
    deploy(team, after)
    assert places(team) == {"s_a"}


def test_renames_in_a_row_and_a_repeated_swap(team):
    deploy(team, {"web": "a:/x z:/y"})
    deploy(team, {"web": "b:/x z:/y"}, "--rename-volume=a=b")
    deploy(team, {"web": "c:/x z:/y"}, "--rename-volume=a=b", "--rename-volume=b=c")
    for _ in range(2):
        deploy(team, {"web": "z:/x c:/y"}, "--rename-volume=c=z", "--rename-volume=z=c")
        mounts = team.web.task_template.container_spec.mounts
        assert {mount.target: mount.source for mount in mounts} == {"/x": "s_a", "/y": "s_z"}


def test_the_old_name_cannot_become_a_second_writer(team):
    deploy(team, {"db": f"a:{PG}"})
    deploy(team, {"db": f"b:{PG}"}, "--rename-volume=a=b")
    said = deploy(team, {"db": f"b:{PG}", "web": "a:/x"}, fails=True)
    assert "would be the same volume s_a" in said


def test_names_that_the_compose_file_gives(team):
    deploy(team, {"web": "a:/x"}, a={"name": "first"})
    deploy(team, {"web": "b:/x"}, "--rename-volume=a=b", b={"name": "second"})
    assert places(team) == {"first"}


@pytest.mark.parametrize(
    ("flag", "error"),
    [
        ("a", "write OLD=NEW"),
        ("typo=b", "the stack has no volume typo"),
        ("./typo=b", "the stack has no volume for ./typo"),
        ("a=typo", "no service mounts typo; volumes and relative paths: b"),
        ("a/../c=b", "leaves the volume a"),
        ("/srv/a=b", "--path ./PATH=/srv/a"),
    ],
)
def test_a_wrong_flag(team, flag, error):
    deploy(team, {"web": "a:/x"})
    assert error in deploy(team, {"web": "b:/x"}, f"--rename-volume={flag}", fails=True)


def request_with(team, labels):
    """Return the deployed stack as a request, with other labels."""
    stack = replace(snapshot_stack(team.store.view(), "s"), labels=labels, inputs=None)
    return to_builtins(stack)


def test_a_command_that_does_not_know_the_rename_is_refused(team):
    deploy(team, {"web": "b:/x"})
    deploy(team, {"web": "a:/x"}, "--accept-losses")
    deploy(team, {"web": "b:/x"}, "--rename-volume=a=b")
    stack = json.loads(json.dumps(request_with(team, {})).replace('"s_a"', '"s_b"'))
    with pytest.raises(ApiError, match="without the data of volume s_a"):
        team.call("POST", "/shoal/stacks/s/deployments", {"Stack": stack})


def test_the_role_deploy_renames_only_the_volumes_of_its_stack(team):
    deploy(team, {"web": "secret:/x"}, stack="other")
    deploy(team, {"web": "a:/x"})
    team.role = "deploy"
    said = deploy(team, {"web": "b:/x"}, "--rename-volume=other_secret=b", fails=True)
    assert "no volume other_secret" in said
    label = {RENAMED_VOLUMES: json.dumps({"s_b": {"old": "a", "source": "other_secret"}})}
    with pytest.raises(ApiError, match="other_secret, which is not one of stack s"):
        team.call("POST", "/shoal/stacks/s/deployments", {"Stack": request_with(team, label)})
    deploy(team, {"web": "b:/x"}, "--rename-volume=a=b")
    assert places(team) == {"s_a"}

    # A manager of 0.5.0 stores the label unchecked.
    team.role = "admin"
    team.change(Stack, lambda stack: replace(stack, spec=replace(stack.spec, labels=label)))
    assert "which the stack does not mount now" in deploy(team, {"web": "b:/x"}, fails=True)


def test_a_damaged_label_does_not_block_later_deployments(team):
    deploy(team, {"web": "a:/x"})
    for labels in ({RENAMED_VOLUMES: "{"}, {}):
        team.call("POST", "/shoal/stacks/s/deployments", {"Stack": request_with(team, labels)})
    assert "--rename-volume a=b" in deploy(team, {"web": "b:/x"}, fails=True)


def test_homes_list_the_volume_of_the_old_name(team):
    deploy(team, {"web": "./a:/x"})
    deploy(team, {"web": "./b:/x"}, "--accept-losses")
    homes = team.call("GET", "/shoal/volume-homes")
    assert [(home["Volume"], home["Service"]) for home in homes] == [("s_a", ""), ("s_b", "s_web")]


def test_two_stacks_with_one_path_outside_their_projects(team):
    services = {"web": "../media:/media ./data:/data"}
    assert "own volume" not in deploy(team, services, stack="other")
    said = deploy(team, services)
    assert said.count("own volume") == 1
    assert "for ../media, without the files that stack other has" in said
    assert "own volume" not in deploy(team, services | {"job": "../media:/media"})


def test_a_flag_alone_can_have_a_loss_that_is_accepted(team):
    deploy(team, {"db": f"data:{PG}"})
    renamed = {"db": f"pgdata:{PG}"}
    deploy(team, renamed, "--accept-losses")
    flag = "--rename-volume=data=pgdata"
    assert "add: --accept-losses" in deploy(team, renamed, flag, fails=True)
    deploy(team, renamed, flag, "--accept-losses")
    assert places(team) == {"s_data"}


@pytest.mark.parametrize("service", ["web", "db"])
def test_a_variable_chooses_another_volume_unless_that_has_a_database(team, service):
    def release(number, **more):
        team.enter("checkout", {".env": f"RELEASE={number}"})
        return deploy(team, {service: f"data:{target}"}, data={"name": "v-${RELEASE}"}, **more)

    target = PG if service == "db" else "/static"
    release(1)
    if service == "db":
        assert "without the data of volume v-1" in release(2, fails=True)
        return
    for old, new in ((1, 2), (2, 3), (3, 1)):
        assert f"gets the volume v-{new} at /static; v-{old} keeps" in release(new)
    assert "v-1 keeps" in team.run("stack env set s RELEASE=4")
    team.update(write_data)
    assert "needs confirmation" in deploy(team, {service: f"other:{target}"}, fails=True)


@pytest.mark.parametrize(
    ("name", "env_file"),
    [
        ("${STAGE:-dev}_uploads", ""),
        ("${STAGE:-dev}_${KIND}", "KIND=uploads"),
        ("${STAGE}_uploads", "STAGE=dev"),
    ],
)
def test_a_forgotten_variable_chooses_no_volume(team, monkeypatch, name, env_file):
    def release(**more):
        return deploy(team, {"web": "data:/uploads"}, data={"name": name}, **more)

    team.enter("checkout", {".env": env_file})
    monkeypatch.setenv("STAGE", "prod")
    release()
    monkeypatch.delenv("STAGE")
    assert "prod_uploads" in release(fails=True)
    monkeypatch.setenv("STAGE", "next")
    assert "prod_uploads keeps" in release()


@pytest.mark.parametrize("stage", ["prod", "next"])
def test_a_rename_beside_a_variable_is_not_its_choice(team, stage):
    def release(name, stage, *flags, **more):
        team.enter("checkout", {".env": f"STAGE={stage}"})
        return deploy(team, {"web": "data:/uploads"}, *flags, data={"name": name}, **more)

    release("${STAGE}_uploads", "prod")
    assert "prod_uploads" in release("${STAGE}_media", stage, fails=True)
    release("${STAGE}_media", stage, "--accept-losses")
    assert f"{stage}_media keeps" in release("${STAGE}_media", "third")


def test_a_variable_chooses_a_volume_whose_name_takes_two_lines(team):
    name = "static-${RELEASE:?" + "name the release whose files the site shows, " * 3 + "\nplease}"
    for number in "12":
        team.enter("checkout", {".env": f"RELEASE={number}"})
        said = deploy(team, {"web": "data:/static"}, data={"name": name})
    assert "static-1 keeps" in said
