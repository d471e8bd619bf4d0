"""Two roles that share the stack s: what one stores does not act with the rights of the other."""

import subprocess

import pytest
from msgspec.structs import replace

from common.model.access_control import common_stacks
from common.model.network import Network
from common.model.node import Node, VolumeInventory
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.api import stack_variables
from tests.support.team import running_team

STACKS = {"ci": ["s", "shop"], "ci-2": ["shop", "s"], "pr": ["s", "pr-*"], "dev": ["s"]}
COMPOSE = "services: {web: {image: web, env_file: '${ENV_FILE:-.env}', %s}}\n"
PLAIN = COMPOSE % ""
KEY = "marker_of_ci"
SHELL = {"SHOAL_KEY": KEY}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        made.enter("ann", {"compose.yaml": PLAIN, ".env": "A=1"})
        made.run("stack deploy s")
        yield made


def be(team, who, files=None):
    team.caller, team.stacks = who, STACKS.get(who, [])
    team.role = "admin" if who == "ann" else "deploy"
    team.enter(who, {"compose.yaml": PLAIN} | (files or {}))


def store(team, who, text, compose=PLAIN):
    be(team, who, {"compose.yaml": compose, ".env": text})
    team.run("stack deploy --accept-losses --overwrite-env s")


def refusal(team, line="stack deploy s"):
    said = team.run(line, env=SHELL, fails=True)
    view = team.store.view()
    stored = [one.spec for one in view.find(Service)], [s.inputs.shell for s in view.find(Stack)]
    assert KEY not in said + repr(stored)
    return said


@pytest.fixture(params=["0.6.0", "present"])
def upgrade(request):
    """Store values as a release does, until the result is called. 0.6.0 stores no approvals."""
    inputs_to_store = stack_variables.inputs_to_store

    def without_approvals(*arguments):
        return replace(inputs_to_store(*arguments), approvals=None, untrusted_paths=())

    with pytest.MonkeyPatch.context() as earlier:
        if request.param == "0.6.0":
            earlier.setattr(stack_variables, "inputs_to_store", without_approvals)
        yield earlier.undo


@pytest.mark.parametrize(
    "line", ["NOTE=${SHOAL_KEY}", "SHOAL_KEY", "NOTE=${SHOAL_KEY:+${NO:?$SHOAL_KEY}}"]
)
def test_a_value_does_not_read_the_shell_of_a_role_with_another_stack(team, upgrade, line):
    store(team, "pr", line)
    be(team, "ci")
    team.run("stack deploy s")  # using it is no approval
    upgrade()
    assert "reads $SHOAL_KEY of your shell" in refusal(team)
    team.run("stack deploy s")
    team.run("stack env set s OTHER=1")
    assert "reads $SHOAL_KEY of your shell" in refusal(team, "stack deploy --keep-env s")


def test_own_values_and_options_work_with_a_renewed_certificate_and_for_fewer_rights(team, upgrade):
    be(team, "ci", {"ci.yaml": PLAIN, ".env": "NOTE=${SHOAL_KEY}"})
    team.run("stack deploy --overwrite-env -f ci.yaml s")
    be(team, "dev", {"ci.yaml": PLAIN})
    team.run("stack deploy s", env={"SHOAL_KEY": "own"})
    upgrade()
    be(team, "ci-2", {"ci.yaml": PLAIN})
    team.run("stack deploy s", env=SHELL)
    assert team.env == {"NOTE": KEY}
    be(team, "ann", {"ci.yaml": PLAIN})
    assert "needs your approval" in team.run("stack deploy s", fails=True)


def test_the_right_to_copy_variables_is_a_right_too(team):
    store(team, "dev", "NOTE=${SHOAL_KEY}")
    team.enter("other", {"compose.yaml": PLAIN})
    team.env_from = ["shop"]
    assert "reads $SHOAL_KEY" in refusal(team)


def test_an_approval_holds_for_those_rights_and_that_value(team):
    store(team, "pr", "NOTE=${SHOAL_KEY}")
    be(team, "ci")
    team.run("stack deploy --trust-env s", env={"SHOAL_KEY": "harmless"})
    store(team, "pr", "NOTE=${SHOAL_KEY}")
    be(team, "ci-2")
    team.run("stack deploy s", env={"SHOAL_KEY": "harmless"})
    be(team, "ann", {".env": ""})
    assert "reads $SHOAL_KEY" in refusal(team)
    store(team, "pr", "NOTE=a${SHOAL_KEY}")
    be(team, "ci")
    assert "reads $SHOAL_KEY" in refusal(team)


@pytest.mark.long_matrix
@pytest.mark.parametrize("flags", ["", "--keep-env"])
def test_a_rollback_keeps_the_authors(team, upgrade, flags):
    store(team, "pr", "NOTE=${SHOAL_KEY}")
    store(team, "ci", "OWN=${COMMIT}", COMPOSE % "user: a")
    store(team, "ci", "LATER=1", COMPOSE % "user: b")
    upgrade()
    be(team, "ci-2")
    team.run(f"stack rollback --accept-losses --to 3 {flags} s")
    team.run("stack deploy s", env={"COMMIT": "abc"})
    assert team.env["OWN"] == "abc"
    team.run(f"stack rollback --accept-losses --to 2 {flags} s")
    assert "NOTE reads $SHOAL_KEY" in refusal(team)


def test_a_copy_keeps_its_mark(team):
    store(team, "pr", "NOTE=${SHOAL_KEY}")
    be(team, "ci")
    assert "NOTE reads" in refusal(team, "stack deploy --env-from s shop")
    team.run("stack deploy --env-from s shop")
    assert "NOTE reads" in refusal(team, "stack deploy shop")


@pytest.mark.parametrize(
    ("keys", "rest", "text", "use"),
    [
        ("", "", "ENV_FILE=live.env", "env_file"),
        ("environment: ['${A:-B=1}']", "", "A=SHOAL_KEY", "environment[0]"),
        ("volumes: ['./${A:-a}:/a:ro']", "", "A=live.env", "volumes[0]"),
        ("secrets: [k]", "secrets: {k: {file: '${A:-a}'}}", "A=live.env", "secrets.k.file"),
        ("secrets: [k]", "secrets: {k: {environment: '${A}'}}", "A=SHOAL_KEY", "k.environment"),
        ("build: '${A:-.}'", "", "A=..", "build"),
        ("volumes: ['${A:-data}:/a:ro']", "volumes: {data: }", "A=./live.env", "volumes[0]"),
        ("volumes: ['./${A}:/a:ro']", "", "A=", "volumes[0]"),
    ],
)
def test_a_value_does_not_choose_what_another_role_reads(team, keys, rest, text, use):
    be(team, "pr", {"live.env": "B=1", ".env": f"{text}\nB=1"})
    team.run("stack deploy --overwrite-env s")
    be(team, "ci", {"compose.yaml": COMPOSE % keys + rest, "live.env": f"LIVE={KEY}"})
    assert use in refusal(team)


PROFILES = """
services:
  web: {image: web, env_file: .env, volumes: ['./conf:/conf:ro']}
  tool: {image: web, profiles: [tools], %s}
  debug: {image: web, profiles: [debug], env_file: live.env}
volumes: {data: }
secrets: {key: {file: live.env}, shell: {environment: SHOAL_KEY}}
"""


def copy_to_preview(team, compose, variables):
    """Let CI deploy the stack s, and return the command with which a preview copies from it."""
    files = {"compose.yaml": compose, "conf": "a", "live.env": "LIVE=of-ci", "Dockerfile": ""}
    be(team, "ci", files | {".env": f"A=1\n{variables}", "compose.yaml": PLAIN})
    team.run("stack deploy --overwrite-env s")
    be(team, "pr", files | {"live.env": f"LIVE={KEY}"})
    return "stack deploy --env-from s pr-1"


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "keys",
    ["", "env_file: .env", "volumes: ['./conf:/conf:ro', 'data:/data']", "environment: [A]"],
)
def test_a_copied_profile_that_reads_no_further_file_needs_no_approval(team, keys):
    team.run(copy_to_preview(team, PROFILES % keys, "COMPOSE_PROFILES=tools"), env=SHELL)
    assert team.store.view().find(Service, name="pr-1_tool")
    team.run("stack deploy pr-1", env=SHELL)


@pytest.mark.parametrize(
    ("profiles", "keys"),
    [
        ("tools,debug", ""),
        ("*", ""),
        ("tools", "volumes: ['./live.env:/conf:ro']"),
        ("tools", "volumes: [{type: bind, source: ., target: /conf}]"),
        ("tools", "secrets: [key]"),
        ("tools", "secrets: [shell]"),
        ("tools", "label_file: live.env"),
        ("tools", "extends: debug"),
        ("tools", "build: {context: ., args: [SHOAL_KEY]}"),
    ],
)
def test_a_copied_profile_adds_nothing_of_this_computer(team, profiles, keys):
    line = copy_to_preview(team, PROFILES % keys, f"COMPOSE_PROFILES={profiles}")
    assert "COMPOSE_PROFILES is part of the choice of files" in refusal(team, line)


@pytest.mark.parametrize(
    ("mount", "variables"),
    [("${CONF:-./conf}:/conf:ro", "CONF=./conf"), ("data:${TARGET}", "TARGET=/data")],
)
def test_a_copied_path_that_chooses_no_file_needs_no_approval(team, mount, variables):
    compose = COMPOSE % f"volumes: ['{mount}']" + "volumes: {data: }"
    team.run(copy_to_preview(team, compose, variables), env=SHELL)


def test_settings_of_another_role_need_no_approval(team):
    compose = (
        COMPOSE.replace("image: web", "image: '${REPO}:1'")
        % "shm_size: '${SHM}', environment: ['${E}']"
    )
    variables = "ENV_FILE=s.env\nREPO=app\nSHM=1m\nE=A=1\nURL=https://${HOST}"
    compose = compose.replace("shm_size", "hostname: '${HOST}', shm_size")
    be(team, "dev", {"compose.yaml": compose, "s.env": variables})
    team.run("stack deploy --overwrite-env --env-file s.env s")
    be(team, "ci", {"compose.yaml": compose})
    assert "--env-file s.env, which needs your approval" in refusal(team)
    team.run("stack deploy --env-file s.env s", env={"HOST": "h"})
    team.run("stack deploy s", env={"HOST": "h"})
    assert team.env["URL"] == "https://h"


def test_the_options_of_another_role_choose_no_file(team, upgrade):
    be(team, "pr", {"live.env": "A=1"})
    team.run("stack deploy --overwrite-env --env-file live.env s")
    be(team, "ci", {"live.env": f"LIVE={KEY}"})
    team.run("stack env set s B=1")
    upgrade()
    assert "--env-file live.env, which needs your approval" in refusal(team)


def test_keep_env_approves_only_the_env_file_that_is_named_beside_it(team):
    be(team, "pr", {"live.env": "A=1"})
    team.run("stack deploy --overwrite-env --env-file live.env s")
    be(team, "ci", {"live.env": f"LIVE={KEY}", "other.env": ""})
    for flags in ("", "--env-file other.env"):
        said = team.run(f"stack deploy --keep-env {flags} s", fails=True)
        assert "--env-file live.env, which needs your approval" in said
    team.run("stack deploy --keep-env --env-file live.env s")


def test_the_choice_of_another_role_sends_no_ignored_file(team):
    compose = COMPOSE % "volumes: ['./data:/data']"
    files = {"compose.yaml": compose, "data/a": "a", ".gitignore": "key\n"}
    be(team, "pr", files)
    team.run("stack deploy --path ./data=copy s")
    be(team, "ci", files)
    for words in ("init -q", "add ."):
        subprocess.run(["git", *words.split()], check=True)
    team.run("stack deploy s")
    be(team, "ci", files | {"data/key": KEY})
    before = team.store.view().find(Secret)
    assert "which would send key from this computer" in refusal(team)
    assert team.store.view().find(Secret) == before
    team.run("stack deploy --path ./data=copy s")
    be(team, "ci-2", files | {"data/key": KEY})
    for words in ("init -q", "add ."):
        subprocess.run(["git", *words.split()], check=True)
    team.run("stack deploy s")


MOUNTS = COMPOSE % "volumes: ['d:/d']" + "volumes: {d: {name: '${VOLUME:-s_d}'}}"


def test_a_value_of_another_role_reaches_no_further_stack(team):
    be(team, "pr")
    team.run("stack env set s VOLUME=shop_data")
    be(team, "ci", {"compose.yaml": MOUNTS.replace("}'}}", "}', external: true}}")})
    inventory = VolumeInventory(plain=("shop_data",), stacks={"shop_data": "shop"})
    team.change(Node, lambda node: replace(node, volumes=inventory))
    assert "has stored VOLUME, so its limits apply" in refusal(team)
    team.run("stack deploy --trust-env s")


def test_a_profile_of_another_role_reaches_no_further_stack(team):
    compose = """
    services:
      web: {image: web, env_file: .env}
      refresh: {image: web, profiles: [refresh], volumes: ['live:/live']}
    volumes: {live: {name: shop_data, external: true}}
    """
    store(team, "pr", "COMPOSE_PROFILES=refresh")
    be(team, "ci", {"compose.yaml": compose})
    inventory = VolumeInventory(plain=("shop_data",), stacks={"shop_data": "shop"})
    team.change(Node, lambda node: replace(node, volumes=inventory))
    assert "has stored COMPOSE_PROFILES, so its limits apply" in refusal(team)
    team.run("stack deploy --trust-env s")


def test_the_compose_file_of_another_role_reaches_no_further_stack(team):
    labels = "deploy: {labels: {shoal.api: view, shoal.api.stacks: 's${LEVEL:+hop}'}}"
    be(team, "pr", {"compose.yaml": COMPOSE % labels})
    team.run("stack deploy s")
    be(team, "ci")
    team.run("stack env set s OTHER=1")
    assert "its limits apply" in refusal(team, "stack env set s LEVEL=debug")
    be(team, "ci", {"compose.yaml": COMPOSE % labels})
    team.run("stack deploy s")
    be(team, "ci-2")
    team.run("stack env set s LEVEL=debug")


@pytest.mark.parametrize(
    ("first", "second", "both"),
    [(["*"], ["a"], {"a"}), (["a", "pr-*"], ["pr-1", "b"], {"pr-1"}), (["*"], ["*"], {"*"})],
)
def test_common_stacks(first, second, both):
    assert {*common_stacks(first, second)} == {*common_stacks(second, first)} == both


def remove_keeping_a_volume(team):
    copy = VolumeCopy(node_id="n9", hostname="m9", state=CopyState.USED, stack="s")
    team.update(lambda tx: tx.put(VolumeRecord(id="s_old", copies=(copy,), owner="s")))
    assert "variables stay" in team.run("stack rm s")
    for kind in (Service, Network):
        for part in team.store.view().find(kind):
            if part.spec.name.startswith("s_"):
                team.update(lambda tx, part=part: tx.delete(type(part), part.id))


@pytest.mark.parametrize("way", ["removal", "removal and deployment", "copy"])
def test_a_left_or_copied_value_of_another_role_reaches_no_further_stack(team, way):
    store(team, "ci", "A=2")
    be(team, "pr")
    team.run("stack env set s VOLUME=shop_data")
    be(team, "ci")
    if way != "copy":
        remove_keeping_a_volume(team)
    if way == "removal and deployment":
        team.run("stack deploy s")
    be(team, "ci", {"compose.yaml": MOUNTS.replace("}'}}", "}', external: true}}")})
    team.stacks = ["s", "shop", "pr-*"]
    inventory = VolumeInventory(plain=("shop_data",), stacks={"shop_data": "shop"})
    team.change(Node, lambda node: replace(node, volumes=inventory))
    line = "stack deploy --env-from s pr-1" if way == "copy" else "stack deploy s"
    assert "has stored VOLUME, so its limits apply" in team.run(line, fails=True)
    team.run(line, "--trust-env")


def test_left_values_keep_their_authors(team):
    store(team, "ci", "NOTE=${COMMIT}")
    be(team, "ann")
    team.enter("clone", {"compose.yaml": PLAIN})
    team.run("stack deploy s")
    team.run("stack env set s OWN=1")
    remove_keeping_a_volume(team)
    team.run("stack deploy s")
    be(team, "ci-2")
    team.run("stack deploy s", env={"COMMIT": "abc"})
    assert team.env == {"NOTE": "abc", "OWN": "1"}
    be(team, "ci")
    remove_keeping_a_volume(team)
    team.enter("clone", {})
    team.run("stack deploy s")
    assert team.store.view().find(Stack)[0].inputs.untrusted == ("NOTE",)


@pytest.mark.parametrize(
    ("web", "is_refused"),
    [
        ("image: 'web:${TAG}'", False),
        ("image: 'web:${TAG}', env_file: .env", False),
        ("image: web, secrets: [k]", False),
        ("image: web, secrets: [k], env_file: .env", True),
    ],
)
def test_the_shell_overrides_a_copy_unless_that_shows_its_value(team, web, is_refused):
    compose = f"services: {{web: {{{web}}}}}\n"
    compose += "secrets: {k: {environment: TAG}}" if "secrets" in web else ""
    store(team, "ci", "TAG=main", compose)
    be(team, "pr", {"compose.yaml": compose})
    for _ in range(2):
        said = team.run("stack deploy --env-from s pr-1", env={"TAG": "17"}, fails=is_refused)
        assert ("reads $TAG of your shell" in said) == is_refused
