"""What the commands and the leader do with databases: their images, versions and directories."""

import json

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from common.health import health_rules
from common.model.deployment import FAILED, Deployment
from common.model.network import Network
from common.model.service import Service
from common.model.task import ContainerSpec, ContainerStatus, Task, TaskState, TaskStatus
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.reason_codes import Cause, Reason
from common.volumes.image_settings import ImageSettings
from common.volumes.service_kind import classify, classify_service
from manager.deployments import version_changes
from manager.orchestrator.image_data_directory import with_image_data_directory
from manager.queries.ephemeral_data import ephemeral_database_path
from manager.specs.update_order import is_start_first
from manager.volume_rules.consumers import are_duplicate_services, has_database_on_volume
from tests.support import build
from tests.support.team import running_team

DATA = "/var/lib/postgresql/data"
PATHS = {"mysql": "/var/lib/mysql", "mariadb": "/var/lib/mysql", "mongo": "/data/db"}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.update(lambda tx: tx.put(build.node("m1")))
        yield made


def write(team, image, *, name="db", labels=None, **keys):
    path = PATHS.get(image.partition(":")[0], DATA)
    service = {"image": image, "volumes": [f"data:{path}"]} | keys
    if labels:
        service["deploy"] = {"labels": labels}
    file = {"name": "s", "services": {name: service}, "volumes": {"data": None, "new": None}}
    team.enter("shop", {"compose.yaml": json.dumps(file)})


def database(team, name="db"):
    return team.store.view().find(Service, name=f"s_{name}")[0]


def start_task(team, *, state=TaskState.RUNNING, volumes=(), env=()):
    """Let a node report a task of the present spec, and the files of its volume."""
    service = database(team)
    status = TaskStatus(
        state=state, container_status=ContainerStatus(), image_volumes=volumes, image_env=env
    )
    task = Task(
        id=f"task{team.store.view().count(Task, service_id=service.id)}",
        service_id=service.id,
        slot=1,
        node_id="m1",
        spec=service.spec.task_template,
        status=status,
        desired_state=TaskState.RUNNING,
    )
    record = VolumeRecord(id="s_data", copies=(VolumeCopy(node_id="m1", state=CopyState.USED),))
    team.update(lambda tx: [tx.put(task), tx.put(tx.get(VolumeRecord, "s_data") or record)])
    return task


def deploy(team, image, *, env=(), **keys):
    write(team, image, **keys)
    team.run("stack deploy")
    start_task(team, env=env)


def stop_tasks(team):
    team.change(
        Task, lambda task: replace(task, status=replace(task.status, state=TaskState.SHUTDOWN))
    )


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("postgres:15", "postgres:17"),
        ("postgres:17.2-alpine", "postgres:16"),
        ("postgres:9.5", "postgres:9.6"),
        ("postgis/postgis:15-3.4", "mirror.test/pgvector/pgvector:pg16"),
        ("timescale/timescaledb:2.17.2-pg16", "timescale/timescaledb:2.17.2-pg17"),
        ("mysql:5.7", "mysql:8.4"),
        ("mysql:8.0.36", "mysql:9"),
        ("mysql:8.4", "mysql:8.0"),
        ("mysql:8.4", "mysql:26.7"),
        ("mysql:9.6", "mysql:26"),
        ("mysql:26.10.1", "mysql:26.7"),
        ("mongo:7", "mongo:9.0"),
        ("mongo:5", "mongo:7"),
        ("mongo:8.0", "mongo:6.0"),
    ],
)
def test_a_version_that_cannot_read_the_files_changes_nothing(team, old, new):
    deploy(team, old)
    write(team, new)
    for command in ("stack plan", "stack deploy", "stack deploy --accept-losses"):
        assert "cannot read the files" in team.run(command, fails=True)
    assert database(team).spec.task_template.container_spec.image == old


@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        ("postgres:17.1", "postgres:17.4-bookworm", {}),
        ("postgres:17-alpine3.20", "postgres:17-alpine3.22", {}),
        ("postgres:17", "postgres:17-alpine", {"labels": {"shoal.data_version": "17-alpine"}}),
        ("mysql:8.4", "mysql:9.7", {}),
        ("mysql:9.7", "mysql:26.7", {}),
        ("mysql:9", "mysql:26.10", {}),
        ("mongo:8.0", "mongo:8.3", {}),
        ("postgres:15", "postgres:latest", {}),
        ("team/postgres:101", "team/postgres:102", {}),
        ("postgres:15", "pgautoupgrade/pgautoupgrade:17-alpine", {}),
        ("postgres:15", "postgres:17", {"entrypoint": "/upgrade.sh"}),
        ("postgres:15", "postgres:17", {"volumes": [f"new:{DATA}", "data:/old"]}),
        ("postgres:15", "postgres:17", {"environment": {"PGDATA": f"{DATA}/17"}}),
        ("postgres:15", "postgres:17", {"labels": {"shoal.data_version": "17"}}),
        ("postgres:15", "postgres:17", {"labels": {"shoal.stateful": "off"}}),
        ("mysql:5.7", "mysql:8.0", {}),
        ("mysql:8.0", "mysql:8.4", {}),
        ("mysql:8", "mysql:9", {}),
        ("mysql:5.7", "mariadb:11", {}),
        ("mariadb:10.5", "mariadb:11.8", {}),
        ("mongo:4", "mongo:5", {}),
        ("mongo:7", "mongo:6", {}),
    ],
)
def test_what_may_work_is_not_refused(team, old, new, keys):
    deploy(team, old)
    write(team, new, **keys)
    team.run("stack deploy --accept-losses")
    assert database(team).spec.task_template.container_spec.image == new


@pytest.mark.parametrize(
    "keys",
    [
        {"name": "renamed"},
        {"volumes": ["data:/var/lib/postgresql"]},
        {"labels": {"shoal.data_version": "17"}},
        {"command": "postgres -c max_connections=9"},
    ],
)
def test_other_changes_do_not_hide_the_new_version(team, keys):
    deploy(team, "postgres:17")
    write(team, "postgres:18", **keys)
    assert "PostgreSQL 18 cannot read the files that version 17" in team.run(
        "stack deploy", fails=True
    )


@pytest.mark.parametrize(
    "keys",
    [
        {"command": "sh -c 'chown -R postgres /x; exec gosu postgres postgres -c jit=off'"},
        {"command": "sh -c '. /secrets.env && /usr/local/bin/serve'"},
        {"entrypoint": "/boot.sh"},
    ],
)
def test_a_script_does_not_hide_the_new_version(team, keys):
    deploy(team, "postgres:15", **keys)
    write(team, "postgres:17", **keys)
    assert "cannot read the files" in team.run("stack deploy", fails=True)


def test_a_script_beside_the_server_may_have_another_version(team):
    def write_with_tool(tag):
        db = {"image": "postgres:17", "volumes": [f"data:{DATA}"]}
        tool = db | {"image": f"postgres:{tag}", "command": "sh -c ./archive.sh"}
        file = {"name": "s", "services": {"db": db, "tool": tool}, "volumes": {"data": None}}
        team.enter("shop", {"compose.yaml": json.dumps(file)})

    write_with_tool(16)
    team.run("stack deploy")
    start_task(team)
    write_with_tool(18)
    team.run("stack deploy")


@pytest.mark.parametrize(
    "keys",
    [
        {"command": "sh -c ./nightly.sh", "volumes": ["data:/data"]},
        {"command": f"sh -c 'while sleep 1d; do pg_dump -h main >{DATA}/a.sql; done'"},
        {"entrypoint": "/nightly.sh", "environment": {"PGHOST": "main"}},
    ],
)
def test_a_client_with_a_volume_of_its_own_may_get_another_version(team, keys):
    deploy(team, "postgres:15", **keys)
    write(team, "postgres:17-alpine", **keys)
    team.run("stack deploy")


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("old", "env", "new", "label"),
    [
        ("postgres:17", (), "postgres:17-alpine", "17-alpine"),
        ("postgres:17-alpine", (), "postgis/postgis:17-3.5", "17-debian"),
        ("postgres:17", ("PG_VERSION=17.2-1.pgdg120+1",), "postgres:17-trixie", "17-trixie"),
        ("team/db:1", ("PG_MAJOR=17", "PG_SHA256=0"), "postgres:17-bookworm", "17-bookworm"),
    ],
)
def test_another_c_library_is_refused_until_the_label_names_it(team, old, env, new, label):
    deploy(team, old, env=env)
    write(team, new, labels={"shoal.data_version": "17"})
    said = team.run("stack deploy --accept-losses", fails=True)
    assert "REINDEX" in said
    assert f'shoal.data_version: "{label}"' in said
    write(team, new, labels={"shoal.data_version": label})
    team.run("stack deploy")


BOOKWORM = ("PG_MAJOR=17", "PG_VERSION=17.5-1.pgdg120+1")
TRIXIE = ("PG_MAJOR=17", "PG_VERSION=17.6-1.pgdg13+1")


@pytest.mark.parametrize(
    ("old", "old_env", "new", "new_env", "is_refused"),
    [
        ("postgres:17.5", BOOKWORM, "postgres:17.6", TRIXIE, False),
        ("team/built:1", BOOKWORM, "team/built:2", TRIXIE, False),
        (f"postgres@sha256:{'a' * 64}", ("PG_MAJOR=17",), "postgres:17-alpine", (), False),
        ("team/postgres:101", ("PG_MAJOR=17",), "postgres:17-alpine", (), False),
        ("team/built:1", BOOKWORM, "team/built:2", ("PG_MAJOR=17", "PG_SHA256=0"), True),
        ("postgres:11-stretch", (), "postgres:11.22", ("PG_VERSION=11.22-1.pgdg120+1",), True),
    ],
)
def test_only_a_known_change_of_the_order_is_refused(team, old, old_env, new, new_env, is_refused):
    deploy(team, old, env=old_env)
    spec = database(team).spec
    container = replace(spec.task_template.container_spec, image=new)
    spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
    view = team.store.view()
    stack = version_changes.as_stack(view, spec)
    texts = version_changes.refusals(view, stack, {new: ImageSettings(env=new_env)})
    assert bool(texts) == is_refused


def test_a_database_that_sorts_by_bytes_may_change_its_c_library(team):
    variables = {"POSTGRES_INITDB_ARGS": "-E UTF8 --locale=C"}
    deploy(team, "postgres:17", environment=variables)
    write(team, "postgres:17-alpine", environment=variables)
    team.run("stack deploy")


def test_a_rollback_to_another_c_library_asks(team):
    deploy(team, "postgres:17")
    stop_tasks(team)
    deploy(team, "postgres:17-alpine", labels={"shoal.data_version": "17-alpine"})
    assert "reindexdb" in team.run("service rollback --detach s_db", fails=True)
    assert "reindexdb" in team.run("stack rollback s", fails=True)
    team.run("stack rollback --accept-losses s")


@pytest.mark.parametrize("command", ["stack rollback s", "service rollback --detach s_db"])
def test_the_way_back_from_a_c_library_that_no_label_has_named_is_open(team, monkeypatch, command):
    deploy(team, "postgres:17")
    stop_tasks(team)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(version_changes, "refusals", lambda *_: [])
        deploy(team, "postgres:17-alpine")
    team.run(command)


def test_a_stopped_database_has_the_version_of_its_last_good_deployment(team):
    deploy(team, "postgres:15")
    stop_tasks(team)
    write(team, "postgres:17")
    team.run("stack deploy", fails=True)
    team.change(VolumeRecord, lambda record: replace(record, copies=()))
    team.run("stack deploy")


def test_the_way_back_from_a_version_that_has_failed_is_open(team):
    deploy(team, "postgres:15")
    stop_tasks(team)
    write(team, "postgres:17", labels={"shoal.data_version": "17"})
    team.run("stack deploy")
    team.change(Deployment, lambda d: replace(d, state=FAILED) if d.number == 2 else d)
    start_task(team, state=TaskState.FAILED)
    start_task(team)  # until it has looked at the files
    team.run("stack rollback s")


def test_a_rollback_does_not_give_upgraded_files_to_the_old_version(team):
    deploy(team, "mysql:8.0")
    stop_tasks(team)
    deploy(team, "mysql:8.4")
    assert "MySQL 8.0 cannot read" in team.run("stack rollback s", fails=True)


@pytest.mark.parametrize("reason", [Reason.NONE, Reason.HEALTHY])
def test_only_a_health_check_shows_that_a_refused_version_runs_after_all(team, reason):
    """The image is looked up in vain, so only its task shows the version."""
    deploy(team, "postgres:15")
    stop_tasks(team)
    deploy(team, "postgres:latest", env=("PG_MAJOR=18",))
    team.change(Task, lambda task: replace(task, status=task.status.with_cause(Cause(reason))))
    team.change(Deployment, lambda d: replace(d, state=FAILED) if d.number == 2 else d)
    said = team.run("stack rollback s", fails=reason is Reason.HEALTHY)
    assert ("cannot read the files" in said) == (reason is Reason.HEALTHY)


@pytest.mark.parametrize(
    ("old", "new"), [("mysql:8.0", "mysql:8.4"), ("postgres:15", "pgautoupgrade/pgautoupgrade:17")]
)
def test_a_rollback_of_the_service_alone_is_checked_too(team, old, new):
    mounts = ["data:" + PATHS.get(old.partition(":")[0], DATA)]
    deploy(team, old)
    stop_tasks(team)
    deploy(team, new, volumes=mounts, env=("PG_MAJOR=17",) if "pg" in new else ())
    for flags in ("", "--to 1"):
        assert "cannot read" in team.run(f"service rollback --detach {flags} s_db", fails=True)
    team.update(lambda tx: [tx.delete(Deployment, past.id) for past in tx.all(Deployment)])
    team.run("service rollback --detach s_db")  # like a stack of Docker's clients


def remove_stack(team):
    team.call("DELETE", "/shoal/stacks/s")
    team.update(lambda tx: [tx.delete(Task, task.id) for task in tx.all(Task)])
    team.update(lambda tx: [tx.delete(Service, service.id) for service in tx.all(Service)])
    team.update(lambda tx: [tx.delete(Network, network.id) for network in tx.all(Network)])


def test_the_version_of_the_files_outlasts_the_stack(team):
    deploy(team, "postgres:15")
    remove_stack(team)
    write(team, "postgres:17")
    assert "version 15 has written to s_data" in team.run("stack deploy", fails=True)
    deploy(team, "postgres:17", labels={"shoal.data_version": "17"})
    remove_stack(team)
    write(team, "postgres:15")
    assert "version 17 has written to s_data" in team.run("stack deploy", fails=True)


def test_the_distribution_of_the_files_outlasts_the_stack(team):
    deploy(team, "postgres:17-alpine")
    remove_stack(team)
    write(team, "postgres:17")
    assert "from alpine to debian" in team.run("stack deploy", fails=True)


@pytest.mark.parametrize(
    ("image", "keys"),
    [
        ("postgres:17", {"command": "sh -c 'echo hi; exec docker-entrypoint.sh postgres'"}),
        ("team/built:1", {"environment": {"POSTGRES_PASSWORD": "x"}}),
        ("team/built:1", {"environment": {"POSTGRES_PASSWORD": "x", "POSTGRES_HOST": "db"}}),
    ],
)
def test_a_server_that_its_image_does_not_name_gets_the_same_care(team, image, keys):
    deploy(team, image, **keys)
    assert database(team).spec.task_template.restart_policy is None
    assert has_database_on_volume(database(team), "s_data")
    write(team, image, ports=["7000:7000"], **keys)
    assert "database port 7000 is open" in team.run("stack plan")


@pytest.mark.parametrize(
    ("variables", "reported", "is_server"),
    [
        ({}, ("shoal.program=postgres",), True),
        ({"POSTGRES_PASSWORD": "x"}, ("PG_MAJOR=17", f"PGDATA={DATA}"), True),
        ({"POSTGRES_PASSWORD": "x"}, (), False),
        ({}, ("PG_MAJOR=17", f"PGDATA={DATA}"), False),
    ],
)
def test_the_first_task_shows_what_an_image_is_and_stays(team, variables, reported, is_server):
    write(team, "team/built:1", environment=variables)
    team.run("stack deploy")
    task = start_task(team, env=reported)
    team.update(lambda tx: tx.put(with_image_data_directory(database(team), [task])))
    assert classify_service(database(team)).is_database_server == is_server
    assert with_image_data_directory(database(team), [task]) == database(team)
    assert "Nothing differs" in team.run("stack deploy")


def write_with_shared_variables(team, images):
    common = {"volumes": [f"data:{DATA}"], "environment": {"POSTGRES_PASSWORD": "x"}}
    services = {name: common | {"image": image} for name, image in images.items()}
    file = {"name": "s", "services": services, "volumes": {"data": None}}
    team.enter("shop", {"compose.yaml": json.dumps(file)})


@pytest.mark.parametrize("image", ["postgres:17", "team/built:1"])
def test_a_tool_with_the_variables_and_the_volume_of_its_server_is_no_second_one(team, image):
    write_with_shared_variables(team, {"db": image, "tool": "team/archiver:1"})
    team.run("stack deploy")
    assert not are_duplicate_services("s_data", database(team), database(team, "tool"))


def test_an_image_that_may_be_a_second_server_waits_until_a_task_shows_otherwise(team):
    write_with_shared_variables(team, {"main": "postgres:17", "db": "team/archiver:1"})
    team.run("stack deploy")
    tool = database(team)
    labels = {name: text for name, text in tool.spec.labels.items() if "volumes.with" not in name}
    tool = replace(tool, spec=replace(tool.spec, labels=labels))
    assert are_duplicate_services("s_data", database(team, "main"), tool)
    task = start_task(team, env=("PG_MAJOR=17", f"PGDATA={DATA}"))
    tool = with_image_data_directory(tool, [task])
    assert not are_duplicate_services("s_data", database(team, "main"), tool)


def test_kafka_is_told_of_the_directory_that_it_really_uses(team):
    deploy(team, "apache/kafka:4.0.0", volumes=["data:/var/lib/kafka/data"])
    said = team.run("stack plan")
    assert "loses the files in /tmp/kraft-combined-logs " in said
    assert "probably" in said
    variables = {"KAFKA_LOG_DIRS": "/var/lib/kafka/data"}
    write(team, "apache/kafka:4.0.0", volumes=["data:/var/lib/kafka/data"], environment=variables)
    assert "loses the files" not in team.run("stack plan")


@pytest.mark.parametrize("change", [{"generation": 9}, {"copies": ()}])
def test_the_version_of_a_removed_stack_says_nothing_of_other_files(team, change):
    deploy(team, "postgres:15")
    remove_stack(team)
    team.change(VolumeRecord, lambda record: replace(record, **change))
    write(team, "postgres:17")
    team.run("stack deploy")


def test_an_unknown_image_is_stateful_by_its_own_pgdata(team, monkeypatch):
    digests = iter("abc")

    def resolve(_client, image):
        return f"{image}@sha256:{next(digests) * 64}", None

    monkeypatch.setattr("cli.flags.resolve_image.resolve_digest", resolve)
    order = {"update_config": {"order": "start-first"}}
    write(team, "team/store:1", volumes=["data:/files"], deploy=order)
    team.run("stack deploy", resolves=True)
    assert is_start_first(database(team))
    task = start_task(team, env=("PGDATA=/files/pg",))
    assert health_rules.is_stateful(task)
    team.update(lambda tx: tx.put(with_image_data_directory(database(team), [task])))
    assert not is_start_first(database(team))
    plan = team.run("stack plan", resolves=True)
    assert "s_db is stateful, by its mount at /files" in plan
    assert "s_db keeps its image" in plan


def test_an_update_of_the_service_alone_is_checked_too(team):
    deploy(team, "postgres:15")
    update = "service update --detach --no-resolve-image --image postgres:17 s_db"
    assert "cannot read the files" in team.run(update, fails=True)
    team.run(update, "--label-add", "shoal.data_version=17")


def test_a_skipped_version_is_named(team):
    deploy(team, "mongo:4.4")
    write(team, "mongo:7")
    assert "Deploy version 5.0 first" in team.run("stack deploy", fails=True)


@pytest.mark.parametrize(("major", "is_refused"), [("15", False), ("17", True)])
def test_the_variables_of_images_beat_their_names(team, monkeypatch, major, is_refused):
    async def look_up(_daemon, _stack, specs):
        return {"team/postgres:16": ImageSettings(env=(f"PG_MAJOR={major}",))} if specs else {}

    monkeypatch.setattr("node.api.cluster.version_checks.look_up_images", look_up)
    deploy(team, "team/store:1", env=("PG_MAJOR=15", f"PGDATA={DATA}"))
    write(team, "team/postgres:16")
    team.run("stack deploy", fails=is_refused)


@pytest.mark.parametrize("path", ["", "/deployments"])
def test_the_leader_refuses_a_client_that_asks_nothing_first(team, path):
    deploy(team, "postgres:15")
    mounts = [{"Type": "volume", "Source": "s_data", "Target": DATA}]
    template = {"ContainerSpec": {"Image": "postgres:17", "Mounts": mounts}}
    stack = {"Name": "s", "Services": [{"Name": "s_db", "TaskTemplate": template}]}
    with pytest.raises(ApiError, match="cannot read the files"):
        team.call("POST", f"/shoal/stacks/s{path}", {"Stack": stack} if path else stack)


def test_the_image_s_own_directory_is_named_until_it_has_a_volume(team):
    own = "/home/db/files"
    deploy(team, "timescale/timescaledb-ha:pg17", env=(f"PGDATA={own}",))
    assert f"loses the files in {own} " in team.run("stack plan")
    write(team, "timescale/timescaledb-ha:pg17", volumes=[f"data:{own}"])
    assert "loses the files" not in team.run("stack plan")


def test_a_volume_at_pgdata_leaves_no_data_in_the_volume_above(team):
    own = "/var/lib/postgresql/18/docker"
    write(team, "postgres:18", volumes=[f"data:{own}"])
    team.run("stack deploy")
    task = start_task(team, volumes=("/var/lib/postgresql",), env=(f"PGDATA={own}",))
    assert "loses the files" not in team.run("stack plan")
    assert ephemeral_database_path({}, task) == ""


@pytest.mark.parametrize(("image", "label"), [("store:1", "on"), ("postgres:17", "off")])
def test_the_label_decides_the_plan_and_the_order(team, image, label):
    order = {"labels": {"shoal.stateful": label}, "update_config": {"order": "start-first"}}
    write(team, image, volumes=["data:/files"], deploy=order)
    is_shown = "s_db is stateful, by its label shoal.stateful" in team.run("stack plan")
    team.run("stack deploy")
    assert is_shown == (label == "on")
    assert is_start_first(database(team)) == (label == "off")


@pytest.mark.parametrize("label", ["shoal.stateful", "shoal.data_version"])
def test_the_labels_are_checked(team, label):
    write(team, "postgres:17", labels={label: "yes"})
    assert f"label {label} = 'yes'" in team.run("stack deploy", fails=True)


def test_a_service_keeps_its_restart_policy_when_the_table_learns_its_image(team, monkeypatch):
    write(team, "qdrant/qdrant")
    with monkeypatch.context() as patch:
        patch.setattr("common.compose.swarm_ignored_keys._is_database", lambda _: False)
        team.run("stack deploy")
    assert "Nothing differs" in team.run("stack deploy")


@pytest.mark.parametrize(
    ("keys", "is_kept"),
    [
        ({"pull_policy": "weekly"}, True),
        ({"pull_policy": "every_1d12h"}, True),
        ({"pull_policy": "refresh", "pull_refresh_after": "2h"}, True),
        ({"pull_policy": "every_0s"}, False),
        ({"pull_policy": "never"}, True),
        ({"pull_policy": "build"}, True),
    ],
)
def test_a_second_deployment_follows_a_moved_tag_only_when_the_policy_says(
    team, monkeypatch, keys, is_kept
):
    digests = iter("abc")

    def resolve(_client, image):
        return f"{image}@sha256:{next(digests) * 64}", None

    monkeypatch.setattr("cli.flags.resolve_image.resolve_digest", resolve)
    write(team, "web:1", **keys)
    assert "pull_" not in team.run("stack deploy", resolves=True)
    assert ("Nothing differs" in team.run("stack deploy", resolves=True)) is is_kept


@pytest.mark.parametrize(
    ("listed", "advises"), [(["web:1"], False), (["sha256:1"], True), ([], True)]
)
def test_a_plan_says_how_to_take_a_new_image_of_the_same_name(team, monkeypatch, listed, advises):
    call = team.call
    containers = [{"Image": image, "ImageID": "sha256:1"} for image in listed]

    def with_containers(method, path, *more, **named):
        if path == "/info":
            return {"Name": "m1", "Swarm": {"NodeID": "m1", "Nodes": 2}}
        return containers if path == "/containers/json" else call(method, path, *more, **named)

    monkeypatch.setattr(team, "call", with_containers)
    write(team, "web:1", pull_policy="never")
    assert "update --force" not in team.run("stack deploy")
    assert ("update --force" in team.run("stack plan")) is advises


@pytest.mark.parametrize(
    ("image", "nodes", "constraints", "is_taken"),
    [
        ("web:1", 1, [], True),
        ("web:1", 2, ["node.hostname == m1"], True),
        ("web:1", 2, [], False),
        ("postgres:17", 1, [], False),
    ],
)
def test_a_new_image_of_the_same_name_is_taken_once_on_the_only_possible_node(
    team, monkeypatch, image, nodes, constraints, is_taken
):
    call = team.call
    answers = {
        "/containers/json": [{"Image": "sha256:1", "ImageID": "sha256:1"}],
        f"/images/{image}/json": {"Id": "sha256:2"},
        "/info": {"Name": "m1", "Swarm": {"NodeID": "m1", "Nodes": nodes}},
    }

    def with_engine(method, path, *more, **named):
        return answers.get(path) or call(method, path, *more, **named)

    monkeypatch.setattr(team, "call", with_engine)
    deploy = {"placement": {"constraints": constraints}}
    write(team, image, pull_policy="never", volumes=[], deploy=deploy)
    team.run("stack deploy")
    first = database(team).spec.task_template
    assert ("update --force" in team.run("stack deploy")) is not is_taken
    second = database(team).spec.task_template
    assert (second != first) is is_taken
    answers["/containers/json"] = [{"Image": image, "ImageID": "sha256:2"}]
    for command in ("stack deploy", "stack env set s UNUSED=1"):
        team.run(command)
        assert database(team).spec.task_template == second


def test_pull_policy_is_read_from_the_file(team, monkeypatch):
    digests = iter("abc")

    def resolve(_client, image):
        return f"{image}@sha256:{next(digests) * 64}", None

    monkeypatch.setattr("cli.flags.resolve_image.resolve_digest", resolve)
    write(team, "web:1", name="a.b", pull_policy="missing")
    team.run("stack deploy", resolves=True)
    assert "s_a-b keeps its image, but web:1 is a newer" in team.run("stack plan", resolves=True)


@pytest.mark.parametrize(
    ("image", "args", "reason"),
    [
        ("mcr.microsoft.com/mssql/server:2022-latest", (), "its image"),
        ("team/server", (), ""),
        ("quay.io/minio/minio", ("server", "/data"), "its image"),
        ("minio/minio", ("sh", "-c", "mc mb x"), ""),
        ("postgres:17", ("psql", "-h", "db"), ""),
        ("cache:1", ("sh", "-c", "redis-server --save 9 1"), "its command"),
    ],
)
def test_a_server_is_told_from_a_client(image, args, reason):
    assert classify({}, ContainerSpec(image=image, args=args)).stateful_reason == reason
