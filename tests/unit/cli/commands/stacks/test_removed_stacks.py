"""The variables that stay with the volumes of a removed stack, and the question of --volumes."""

import datetime as dt
import functools

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.network import Network
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.stack import Stack
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager import stack_expirer
from manager.deployments.garbage_collector import PAUSE, GarbageCollector
from manager.history.timeline import KINDS, Timeline
from tests.support.team import running_team

COMPOSE = """
services:
  web:
    image: web:1
    env_file: .env
    environment: {MODE: "${MODE:-plain}"}
    volumes: [data:/data]
volumes: {data: {}}
"""
STORED = {"PASSWORD": "rotated", "MODE": "debug", "HOOK": "only-copy"}
COPY = VolumeCopy(node_id="n9", hostname="m9", state=CopyState.USED, stack="s")


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        made.enter("ann", {"compose.yaml": COMPOSE, ".env": "PASSWORD=first\nMODE=debug"})
        made.run("stack deploy s")
        made.run("stack env set s PASSWORD=rotated HOOK=only-copy")
        made.update(lambda tx: tx.put(VolumeRecord(id="s_data", copies=(COPY,), owner="s")))
        yield made


def collect(team):
    loop = GarbageCollector()
    loop.load_state(team.store.view())
    now = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    for at in (now, now + PAUSE):
        team.update(functools.partial(loop.reconcile, now=at))


def delete_objects(team):
    for kind in (Service, Network):
        for part in team.store.view().find(kind):
            if part.spec.name.startswith("s_"):
                team.update(lambda tx, part=part: tx.delete(type(part), part.id))
    collect(team)


def remove(team):
    said = team.run("stack rm s")
    delete_objects(team)
    return said


@pytest.mark.parametrize("removal", [remove, delete_objects])
def test_a_checkout_without_env_files_gets_the_variables_of_the_removed_stack(team, removal):
    removal(team)
    assert team.run("stack ls -q") == ""
    assert team.run("stack env get s HOOK") == "only-copy\n"
    assert "was removed" in team.run("stack env set s A=1", fails=True)
    team.enter("clone", {"compose.yaml": COMPOSE})
    assert "using the stored values" in team.run("stack deploy s")
    assert team.env == STORED
    team.enter("ann", {".env": "PASSWORD=first\nMODE=quiet"})  # her file is still the stack's
    team.run("stack deploy s")
    assert team.env == STORED | {"MODE": "quiet"}


def test_another_env_file_wins_without_a_question(team):
    assert "variables stay" in remove(team)
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": "PASSWORD=other"})
    for _ in range(2):
        assert "ignored" not in team.run("stack deploy s")
        assert team.env == {"PASSWORD": "other", "MODE": "debug", "HOOK": "only-copy"}


@pytest.mark.parametrize("removal", [remove, delete_objects])
def test_a_value_that_was_overruled_does_not_come_back(team, removal):
    team.run("stack env set s PASSWORD=again")
    team.enter("ann", {".env": "PASSWORD=development\nMODE=debug"})
    team.run("stack deploy s")
    for outdated in ("first", "rotated", "development"):
        removal(team)
        team.enter("ann", {".env": f"PASSWORD={outdated}\nMODE=debug"})
        assert "--reset-env PASSWORD" in team.run("stack deploy s")
        assert team.env["PASSWORD"] == "again"
    removal(team)
    team.enter("ann", {".env": "PASSWORD=new\nMODE=debug"})
    assert "PASSWORD gets the env file's new value" in team.run("stack deploy s")
    assert team.env["PASSWORD"] == "new"
    team.run("stack rollback --to 3 s")
    assert team.env["PASSWORD"] == "again"


def test_the_remembered_files_count_only_for_a_project_that_has_them(team):
    team.enter("ann", {"live.yaml": "services: {web: {environment: {LIVE: '1'}}}"})
    team.run("stack deploy -f compose.yaml -f live.yaml s")
    remove(team)
    team.run("stack deploy s")
    assert team.env["LIVE"] == "1"
    remove(team)
    team.enter("bob", {"compose.yaml": "services: {web: {image: blog, environment: [A=1]}}"})
    team.run("stack deploy s")
    assert team.env == {"A": "1"}


def test_a_new_holder_gets_nothing_from_before_the_removal(team):
    configs = "    configs: [c]\nconfigs: {c: {content: private}}\nvolumes:"
    team.enter("ann", {"compose.yaml": COMPOSE.replace("\nvolumes:", f"\n{configs}")})
    team.run("stack deploy s")
    config = team.run("config ls -q").strip()
    remove(team)
    assert "not found" in team.run(f"config inspect {config}", fails=True)
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": "PASSWORD=other"})
    team.run("stack deploy s")
    team.role, team.caller = "deploy", "other"
    assert "before the removal" in team.run("stack rollback --to 2 s", fails=True)
    assert "not found" in team.run(f"config inspect {config}", fails=True)


def test_passing_on_a_path_of_another_role_after_a_removal_approves_nothing(team):
    compose = COMPOSE.replace("[data:/data]", "[data:/data, ./conf:/conf]")
    files = {"compose.yaml": compose, "conf/app.ini": "plain"}
    team.role, team.caller, team.stacks = "deploy", "ci", ["s", "production"]
    team.enter("ci", files)
    team.run("stack deploy s")
    team.caller, team.stacks = "guest", ["s"]
    team.run("stack deploy --path ./conf=copy s")
    remove(team)
    team.caller, team.stacks = "ci", ["s", "production"]
    team.run("stack deploy s")
    stack = team.call("GET", "/shoal/stacks/s", query={"inputs": True})
    assert stack["Inputs"]["UntrustedPaths"] == ["./conf"]


def test_a_cluster_that_still_works_as_the_last_release_keeps_only_the_variables(team):
    team.change(Stack, lambda stack: replace(stack, inputs=replace(stack.inputs, overruled={})))
    team.change(Cluster, lambda cluster: replace(cluster, release="0.7.0"))
    remove(team)
    assert not team.store.view().find(Deployment)
    team.run("stack deploy s")
    assert team.env == STORED


def test_a_pin_that_an_env_file_has_replaced_does_not_come_back(team):
    compose = COMPOSE.replace(".env", "app.env")
    team.enter("ann", {"compose.yaml": compose, "app.env": "PASSWORD=\nHOOK="})
    team.run("stack deploy s")
    remove(team)
    team.enter("bob", {"compose.yaml": compose, "app.env": "PASSWORD=other"})
    for _ in range(2):
        team.run("stack deploy s")
        assert team.env["PASSWORD"] == "other"


def test_only_those_who_have_deployed_the_stack_get_its_variables(team):
    team.enter("clone", {"compose.yaml": COMPOSE})
    team.role, team.caller = "deploy", "ci"
    team.enter("clone", {"compose.yaml": COMPOSE.replace("web:1", "web:2")})
    team.run("stack deploy s")
    assert "variables stay" in remove(team)
    team.caller = "other"
    assert "not found" in team.run("stack env export s", fails=True)
    team.enter("other", {"compose.yaml": "services: {web: {image: w, environment: [A=$HOOK]}}"})
    team.run("stack deploy s")
    assert team.env == {"A": ""}
    assert team.run("stack env export s") == ""
    team.role, team.caller = "admin", "root"
    team.run("stack deploy s")  # nor does an admin bring them into the namesake
    assert team.env == {"A": ""}
    remove(team)
    team.caller = "ci"
    for team.role, team.stacks in (("view", ["s"]), ("deploy", ["t"])):
        assert "only-copy" not in team.run("stack env export s", fails=True)
    team.stacks = ["s"]
    team.enter("clone", {})
    team.run("stack deploy s")
    assert team.env == STORED


def take_the_name(team):
    """Let ci remove the stack, and another role deploy its own variables under that name."""
    team.role, team.caller = "deploy", "ci"
    remove(team)
    team.caller = "other"
    team.enter("other", {"compose.yaml": COMPOSE, ".env": "PASSWORD=other"})
    team.run("stack deploy s")


def test_a_later_holder_of_the_name_neither_reads_nor_deletes_the_variables(team):
    take_the_name(team)
    for line in ("stack env set s A=1", "stack rm s", "stack deploy s"):
        for team.role, team.caller in (("admin", "root"), ("deploy", "ci")):
            assert "PASSWORD=rotated" in team.run("stack env export --earlier s")
        team.caller = "other"
        assert "no earlier stack" in team.run("stack env export --earlier s", fails=True)
        answer = team.call("GET", "/shoal/stacks/s", query={"inputs": True, "removed": True})
        assert "rotated" not in str(answer)
        if "rm" in line:
            remove(team)
        else:
            team.run(line)
    assert team.env["PASSWORD"] == "other"
    team.role, team.caller = "view", "ci"
    assert "rotated" not in team.run("stack env export --earlier s", fails=True)
    team.change(VolumeRecord, lambda record: replace(record, copies=()))
    collect(team)
    assert "rotated" not in str(team.store.view().find(Stack))


def test_the_export_of_earlier_holders_ends_with_the_latest(team):
    def passwords():
        lines = team.run("stack env export --earlier s").splitlines()
        return [line.removeprefix("PASSWORD=") for line in lines if line.startswith("PASSWORD=")]

    take_the_name(team)
    remove(team)
    team.role, team.caller = "admin", "root"
    assert passwords() == ["rotated"]  # nobody has taken the name from the second holder yet
    team.role, team.caller = "deploy", "third"
    team.enter("third", {"compose.yaml": COMPOSE, ".env": "PASSWORD=third"})
    team.run("stack deploy s")
    team.caller = "other"
    assert passwords() == ["other"]
    team.role, team.caller = "admin", "root"
    assert passwords() == ["rotated", "other"]


def test_each_holder_of_a_name_returns_with_its_own_variables(team):
    take_the_name(team)
    for _ in range(2):
        for caller, password in (("ci", "rotated"), ("other", "other")):
            remove(team)
            team.caller = caller
            team.enter(f"clone-of-{caller}", {"compose.yaml": COMPOSE})
            team.run("stack deploy s")
            assert team.env["PASSWORD"] == password
            assert len(team.store.view().find(Stack)[0].displaced) == 1


def test_removing_an_object_under_a_removed_name_makes_no_reader(team):
    remove(team)
    team.role, team.caller = "deploy", "other"
    labels = {"com.docker.stack.namespace": "s"}
    secret = team.call("POST", "/secrets/create", {"Name": "s_x", "Data": "eA==", "Labels": labels})
    team.call("DELETE", f"/secrets/{secret['ID']}")
    collect(team)
    assert "only-copy" not in team.run("stack env export s", fails=True)


@pytest.mark.parametrize(
    "left",
    [
        {"copies": ()},
        {"owner": ""},
        {"copies": (replace(COPY, is_missing=True),)},
        {"copies": (replace(COPY, stack="", state=CopyState.FOUND),)},
    ],
)
def test_the_variables_go_with_the_last_own_volume(team, left):
    remove(team)
    team.change(VolumeRecord, lambda record: replace(record, **left))
    assert "not found" in team.run("stack env ls s", fails=True)
    collect(team)
    assert not team.store.view().find(Stack)


def test_a_preview_is_created_once_and_names_its_expiry(team):
    timeline = Timeline()
    with team.store.watch(kinds=KINDS) as watcher:
        team.run("stack deploy --expires 7d pr")
        assert "will still be removed at" in team.run("stack deploy pr")
        assert "removed" not in team.run("stack deploy s")
        for event in watcher.take_events():
            timeline.record_event(event)
    assert [entry.text for entry in timeline if entry.name == "pr"] == ["created"]


def test_the_variables_outlive_an_expiry_that_leaves_a_volume(team):
    team.run("stack deploy --expires 7d pr")
    copy = replace(COPY, stack="pr")
    team.update(lambda tx: tx.put(VolumeRecord(id="pr_old", copies=(copy,), owner="pr")))
    [stack] = team.store.view().find(Stack, name="pr")
    team.run("stack rm pr")
    over = replace(stack.expiry, is_over=True, volumes=())
    team.update(lambda tx: tx.put(replace(tx.get(Stack, stack.id), expiry=over)))
    team.update(functools.partial(stack_expirer._forget_if_done, "pr"))
    collect(team)
    assert team.store.view().get(Stack, stack.id).expiry is None
    assert team.run("stack env get pr PASSWORD") == "first\n"


@pytest.mark.parametrize(
    ("has_terminal", "flag", "answer", "is_removed"),
    [
        (True, "", "\n", False),
        (True, "", "y\n", True),
        (True, "-y", "", True),
        (True, "--force", "", True),
        (False, "", "", True),
    ],
)
def test_only_a_terminal_asks_before_volumes_go(
    team, monkeypatch, has_terminal, flag, answer, is_removed
):
    removed = []
    monkeypatch.setattr("cli.deploy.consent.has_terminal", lambda: has_terminal)
    monkeypatch.setattr(
        "cli.commands.volumes.volume_copies.remove", lambda _, name, **how: removed.append(name)
    )
    said = team.run(f"stack rm --volumes {flag} s", input=answer, fails=not is_removed)
    assert ("with its volumes?" in said) == bool(answer)
    assert removed == ["s_data"] * is_removed
    assert team.run("stack ls -q").split() == ["s"] * (not is_removed)


def test_a_namesake_without_a_compose_file_is_no_removed_stack(team):
    remove(team)
    web = {"Name": "s_web", "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}}}
    stack = {"Name": "s", "Labels": {"team": "a"}, "Services": [web]}
    team.call("POST", "/shoal/stacks/s/deployments", {"Stack": stack})
    delete_objects(team)
    assert not team.store.view().find(Deployment)
    assert team.run("stack env get s HOOK") == "only-copy\n"
    team.call("POST", "/shoal/stacks/s/deployments", {"Stack": stack})
    team.change(VolumeRecord, lambda record: replace(record, copies=()))
    collect(team)
    [stored] = team.store.view().find(Stack)
    assert (stored.spec.labels, stored.leftover) == ({"team": "a"}, None)


def test_a_checkout_that_has_kept_the_stored_variables_does_not_replace_them(team):
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": "PASSWORD=development"})
    team.run("stack deploy --keep-env s")
    remove(team)
    assert "using --keep-env" in team.run("stack deploy s")
    assert team.env == STORED
    remove(team)
    team.enter("bob", {".env": "PASSWORD=meant"})
    team.run("stack deploy s")
    assert team.env["PASSWORD"] == "meant"


def test_a_reset_needs_a_value_also_after_a_removal(team):
    team.enter("ann", {"compose.yaml": COMPOSE.replace(".env", "app.env"), "app.env": "HOOK="})
    team.run("stack deploy --accept-losses s")
    remove(team)
    team.enter("bob", {"compose.yaml": COMPOSE.replace(".env", "app.env"), ".env": "HOOK=new"})
    assert "add one to app.env" in team.run("stack deploy --reset-env HOOK s", fails=True)
