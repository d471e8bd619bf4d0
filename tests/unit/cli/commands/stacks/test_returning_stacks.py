"""What a removed stack gives back to its services, and to whom."""

import json

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from common.model import project_mounts
from common.model.deployment import Deployment
from common.model.image import RegistryAuth
from common.model.node import Node, VolumeInventory
from common.model.secret import Secret
from common.model.service import Service
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.deployments import removed_stacks
from manager.queries import pull_credentials
from manager.queries.stacks import stack_objects
from tests.support.team import running_team

DB = {"image": "db:1", "volumes": ["data:/data"]}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        add_volume(made, "s")
        yield made


def add_volume(team, stack):
    copy = VolumeCopy(node_id="n9", hostname="m9", state=CopyState.USED, stack=stack)
    record = VolumeRecord(id=f"{stack}_data", copies=(copy,), owner=stack)
    team.update(lambda tx: tx.put(record))


def compose(**web):
    services = {"db": DB, "web": {"image": "web:1", **web}}
    return {"compose.yaml": json.dumps({"services": services, "volumes": {"data": {}}})}


def project_files(team):
    secrets = (one for one in team.store.view().find(Secret) if not one.needed_by)
    return {file.data for one in secrets for file in project_mounts.unpack([one.spec.data])}


def test_a_service_that_returns_later_gets_what_only_the_cluster_has(team):
    file = compose(volumes=["./key:/key:ro", "./conf:/conf:ro"], env_file="web.env")
    file |= {"conf/a": "a", "web.env": "HOOK=first"}
    team.enter("ann", file | {"key": "key", "conf/b": "b"})
    team.run("stack deploy s")
    team.run("stack env set s HOOK=rotated TOKEN=only")
    team.enter("clone", file)
    team.run("stack down s")
    team.run("stack deploy --keep-files s db")
    team.run("stack env set s OTHER=1")
    team.run("stack deploy --keep-files s")
    assert project_files(team) - {None} == {b"key", b"a", b"b"}
    assert team.env == {"HOOK": "rotated", "TOKEN": "only"}


def test_a_service_that_returns_later_keeps_its_socket(team):
    team.enter("ann", compose(volumes=["/var/run/docker.sock:/var/run/docker.sock"]))
    team.run("stack deploy --docker-socket m1 s")
    before = team.web.task_template
    team.run("stack down s")
    team.run("stack deploy s db")
    team.run("stack deploy s")
    after = team.web.task_template
    assert (after.container_spec, after.placement) == (before.container_spec, before.placement)


def test_a_service_that_has_left_the_file_returns_as_a_new_one(team):
    team.enter("ann", compose())
    team.run("stack deploy s")
    team.run("service scale s_web=3")
    team.run("stack down s")
    team.enter("ann", compose(profiles=["off"]))
    team.run("stack deploy s")
    team.run("stack deploy --profile off s")
    assert team.web.mode.replicated.replicas == 1


def test_the_last_logins_return_and_are_never_shown(team):
    team.enter("ann", compose())
    team.run("stack deploy s")
    login = RegistryAuth(username="ci", password="renewed")
    team.change(Service, lambda service: pull_credentials.with_credentials(service, login))
    team.run("stack down s")
    left = team.call("GET", "/shoal/stacks/s", query={"inputs": True, "removed": True})
    assert "renewed" not in json.dumps(left)
    team.enter("ann", compose(image="other:1"))
    team.run("stack deploy s web")
    team.run("stack deploy s")
    services = stack_objects(team.store.view(), "s", Service)
    logins = {one.spec.name: [each.auth for each in one.credentials] for one in services}
    assert logins == {"s_db": [login], "s_web": []}


def test_a_database_that_only_its_image_reveals_keeps_that_image(team):
    pinned = f"web:1@sha256:{'a' * 64}"
    team.enter("ann", compose(image=pinned, volumes=["data:/rows"]))
    team.run("stack deploy s")
    team.change(Service, lambda service: replace(service, image_env=("PGDATA=/rows",)))
    team.enter("ann", compose(volumes=["data:/rows"]))
    team.run("stack deploy s")
    assert team.web.task_template.container_spec.image == pinned
    team.run("stack down s")
    team.run("stack deploy s")
    assert team.web.task_template.container_spec.image == pinned


def test_the_options_of_a_role_do_not_keep_a_removed_stack_down(team):
    team.enter("ann", compose(profiles=["all"]))
    team.role, team.caller = "deploy", "ci"
    team.run("stack deploy --profile all s")
    team.role, team.caller = "admin", "root"
    team.run("stack down s")
    assert "create service s_web" in team.run("stack plan --trust-env s")
    said = team.run("stack deploy s")
    assert "--profile all" in said
    assert "create service s_web" not in said


def test_a_new_holder_can_neither_list_nor_mount_what_is_from_before_the_removal(team):
    team.enter("ann", compose(volumes=["./conf:/conf:ro"]) | {"conf/private": "key"})
    team.run("stack deploy --message private s")
    [secret] = team.store.view().find(Secret)
    team.run("stack down s")
    team.enter("bob", compose())
    team.run("stack deploy s")
    assert "private" in team.run("stack history s")
    team.role, team.caller = "deploy", "other"
    reference = {"SecretID": secret.id, "SecretName": secret.spec.name, "File": {"Name": "key"}}
    container = {"Image": "web:1", "Secrets": [reference]}
    web = {"Name": "s_web", "TaskTemplate": {"ContainerSpec": container}}
    namesake = {"Name": secret.spec.name, "Data": "bmV3"}
    stack = {"Name": "s", "Services": [web], "Secrets": [namesake]}
    team.call("POST", "/shoal/stacks/s/deployments", {"Stack": stack, "Prune": False})
    [mounted] = team.web.task_template.container_spec.secrets
    assert team.store.view().get(Secret, mounted.secret_id).spec.data == b"new"
    assert len(team.call("GET", f"/secrets/{mounted.secret_id}/versions")) == 1
    assert "private" not in team.run("stack history s")
    assert "Files" not in team.call("GET", "/shoal/stacks/s", query={"files": "./conf"})
    with pytest.raises(ApiError, match="not found"):
        team.call("GET", "/shoal/stacks/s/deployments/1")


def test_the_removed_stacks_of_a_role_cannot_fill_the_store(team, monkeypatch):
    monkeypatch.setattr(removed_stacks, "ROLE_BYTES_MAX", 1)
    team.role, team.caller, team.stacks = "deploy", "ci", ["pr-*"]
    team.enter("ci", compose(environment=["A=$A"]) | {".env": "A=kept"})
    for name in ("pr-1", "pr-2"):
        team.run(f"stack deploy {name}")
        add_volume(team, name)
        team.run(f"stack rm {name}")
    assert [past.stack for past in team.store.view().find(Deployment)] == ["pr-1"]
    assert team.run("stack env get pr-2 A") == "kept\n"


def test_a_service_that_is_not_deployed_is_no_missing_stack(team):
    team.enter("ann", compose(profiles=["tools"]))
    team.run("stack deploy s")
    assert "nothing was removed" in team.run("stack down s web", fails=True)
    team.run("stack deploy s web")
    team.run("stack down s")
    team.run("stack deploy s db")
    team.enter("other", {"compose.yaml": "services: {blog: {image: blog}}"})
    assert "nothing was removed" in team.run("stack down s web", fails=True)
    team.run("stack down --force s blog")


def test_a_timeout_is_accepted_unless_a_service_would_get_less(team):
    team.enter("ann", compose(stop_grace_period="1m"))
    team.run("stack deploy s")
    assert "s_db has only 10" in team.run("stack down -t 60 s", fails=True)
    team.run("stack down --timeout 10 s")
