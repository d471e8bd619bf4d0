"""Tests which notes `stack plan` prints, and what the commands say of variables and networks."""

import json

import pytest
from msgspec.structs import replace

from common.model.deployment import FAILED, RUNNING, Deployment
from common.model.network import Network
from common.model.stack import Stack
from tests.support.team import running_team

SOCKET = ["/var/run/docker.sock:/var/run/docker.sock"]
GRANT = "--docker-socket web"
ROUTED = {"labels": ["traefik.enable=true"]}
ELSEWHERE = {"deploy": {"placement": {"constraints": ["node.hostname != other"]}}}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        yield made


def write(team, web, files=None, networks=None, **others):
    tree = {"services": {"web": {"image": "web"} | web, **others}, "networks": networks or {}}
    team.enter("ann", {"compose.yaml": json.dumps(tree)} | (files or {}))


def attachable(team):
    return {each.spec.name for each in team.store.view().find(Network) if each.spec.attachable}


@pytest.mark.parametrize(
    ("web", "files", "words", "is_shown"),
    [
        ({"security_opt": ["seccomp:unconfined"]}, {}, "usual protection", False),
        ({"security_opt": ["seccomp:strict.json"]}, {}, "usual protection", True),
        ({"image": "a/b", "build": "."}, {}, "is not built", False),
        ({"image": "a/b", "build": "https://example.com/a.git"}, {}, "is not built", False),
        ({"image": "a/b", "build": "."}, {"Dockerfile": "FROM a"}, "is not built", True),
        ({"build": "."}, {}, "is not built", True),
        (ROUTED, {}, "Traefik", False),
        (ROUTED | ELSEWHERE, {}, "Traefik", True),
        ({"environment": {"THEME": "${THEME}"}}, {".env": "A=1"}, "THEME is not set", False),
        ({"environment": ["LOOK=$THEME"]}, {".env": "A=1"}, "THEME is not set", False),
        ({"environment": {"THEME": "${THEME}"}}, {}, "THEME is not set", True),
        ({"environment": {"THEME": "${THEME}"}}, {".env": "THEMES=1"}, "THEME is not set", True),
        ({"environment": {"A": "x/${THEME}"}}, {".env": "A=1"}, "THEME is not set", True),
        ({"environment": {"PASSWORD": "${X}"}}, {".env": "A=1"}, "X is not set", True),
        ({"environment": {"A": "${API_KEY}"}}, {".env": "A=1"}, "API_KEY is not set", True),
        ({"environment": {"A": "$X"}, "command": "$X"}, {".env": "A=1"}, "X is not set", True),
        ({"command": "$X", "environment": {"A": "$X"}}, {".env": "A=1"}, "X is not set", True),
    ],
)
def test_a_note_that_needs_no_action_takes_verbose(team, web, files, words, is_shown):
    write(team, web, files)
    assert (words in team.run("stack plan s")) is is_shown
    assert words in team.run("stack plan --verbose s")


@pytest.mark.parametrize("link", ["a.b:a.b", "a.b:db"])
def test_a_link_to_a_name_with_a_dot_gets_no_note(team, link):
    write(team, {"links": [link]}, **{"a.b": {"image": "db"}})
    assert "left out" not in team.run("stack plan --verbose s")


@pytest.mark.parametrize(
    ("command", "web", "advice"),
    [
        ("--providers.docker=true", {}, ""),
        ("--providers.docker --providers.docker.swarmMode=false", {}, ""),
        ("--configFile=/traefik.yml", {}, ""),
        ("--providers.docker=true", ELSEWHERE, "the same deploy: placement: constraints:"),
        ("--providers.swarm=true", {}, "move them under deploy: labels:"),
        ("--providers.docker.swarmMode=true", {}, "move them under deploy: labels:"),
    ],
)
def test_the_advice_on_labels_fits_the_provider_of_traefik(team, command, web, advice):
    write(team, ROUTED | web, proxy={"image": "traefik:3", "command": command, "volumes": SOCKET})
    said = team.run(f"stack plan --verbose {GRANT} s")
    assert ("Traefik" in said) is bool(advice)
    assert advice in said


@pytest.mark.parametrize(
    "web",
    [{"labels": ["traefik.enable=false"]}, ROUTED | {"deploy": ROUTED}],
)
def test_labels_that_traefik_does_not_miss_get_no_note(team, web):
    write(team, web)
    assert "Traefik" not in team.run("stack plan --verbose s")


def test_bridges_are_attachable_while_the_socket_is_granted(team):
    networks = {
        "default": {"name": "runtimes"},
        "bridged": {"driver": "bridge"},
        "overlay": {"driver": "overlay"},
        "closed": {"attachable": False},
    }
    web = {"networks": list(networks)}
    write(team, web, networks=networks)
    team.run("stack deploy s")
    assert attachable(team) == set()
    write(team, web | {"volumes": SOCKET}, networks=networks)
    team.run(f"stack deploy {GRANT} s")
    assert attachable(team) == {"runtimes", "s_bridged"}
    assert "Nothing differs" in team.run("stack deploy s")
    team.run("stack rollback s")
    assert attachable(team) == set()


def test_a_stack_that_has_the_socket_and_closed_networks_keeps_them(team):
    write(team, {"volumes": SOCKET})
    team.run(f"stack deploy {GRANT} s")
    assert attachable(team) == {"s_default"}

    def without_label(stack):
        labels = {**stack.spec.labels}
        del labels["x-shoal.attachable"]
        return replace(stack, spec=replace(stack.spec, labels=labels))

    team.change(Stack, without_label)
    team.change(Network, lambda each: replace(each, spec=replace(each.spec, attachable=False)))
    assert "Nothing differs" in team.run(f"stack deploy {GRANT} s")
    write(team, {"volumes": SOCKET}, networks={"default": {"attachable": True}})
    team.run("stack deploy s")
    assert attachable(team) == {"s_default"}


def test_a_value_of_env_set_is_no_template(team):
    write(team, {"environment": {"A": "${U}-{{.Task.Slot}}"}}, {".env": "U=1"})
    team.run("stack deploy s")
    team.run("stack env set s", 'U=p{{"a"}}$w')
    assert team.env["A"] == 'p{{"{{"}}"a"}}$w-{{.Task.Slot}}'
    assert "Nothing differs" in team.run("stack deploy s")


@pytest.mark.parametrize(("later", "is_carried_on"), [("B=2", True), ("A=3", False)])
def test_an_overtaken_env_set_says_whether_its_value_is_carried_on(team, later, is_carried_on):
    write(team, {"environment": ["A", "B"]}, {".env": "A=1\nB=1"})
    team.run("stack deploy s")
    team.run("stack env set s A=2")
    team.change(Deployment, lambda each: replace(each, state=RUNNING) if each.number == 2 else each)
    team.run(f"stack env set s {later}")
    [error] = [each.error for each in team.store.view().find(Deployment) if each.number == 2]
    assert error.startswith("deployment 3 was started meanwhile")
    assert ("carries on the variables" in error) is is_carried_on


def test_a_long_list_of_changed_variables_is_cut(team):
    for value in (1, 2):
        write(team, {"environment": {f"V{number:02}": str(value) for number in range(30)}})
        said = team.run("stack deploy s")
    assert "V09 and 20 more" in " ".join(said.split())


@pytest.mark.parametrize("is_changed", [True, False])
def test_a_note_that_needs_no_action_is_not_repeated(team, is_changed):
    def deploy(release, *flags):
        web = {"environment": ["A=$STORED", "B=$TAG", f"C={release if is_changed else 0}"]}
        write(team, web)
        return team.run("stack deploy s", *flags, env={"TAG": "1"})

    team.enter("ann", {"prod.env": "STORED=1"})
    assert "TAG is from your shell" in deploy(1, "--env-file", "prod.env")
    team.enter("ann", {"prod.env": "", "compose.override.yaml": "{}"})
    notes = "using --env-file prod.env", "stored values of STORED", "override.yaml is not read"
    said = deploy(2)
    assert [note for note in notes if note not in said] == []
    assert "Note" not in deploy(3)
    said = deploy(4, "--verbose")
    assert [note for note in (*notes, "TAG is from your shell") if note not in said] == []


def test_an_ignored_value_is_named_once_for_each_edit_of_its_file(team):
    write(team, {"environment": ["TITLE"]}, {".env": "TITLE=old"})
    team.run("stack deploy s")
    team.run("stack env set s TITLE=set")
    assert "ignored for TITLE" in team.run("stack deploy s")
    assert "ignored for TITLE" not in team.run("stack deploy s")
    assert "ignored for TITLE" in team.run("stack plan s")
    assert "stack env" in team.run("stack inspect s")
    team.enter("ann", {".env": "TITLE=new"})
    assert "ignored for TITLE" in team.run("stack deploy s")


@pytest.mark.parametrize("between", ["stack plan s", "stack env set s TITLE=again"])
def test_a_failed_deployment_does_not_use_up_a_warning(team, between):
    write(team, {"environment": ["TITLE"]}, {".env": "TITLE=old"})
    team.run("stack deploy s")
    team.run("stack env set s TITLE=set")
    write(team, {"environment": ["TITLE"], "user": "1"})
    assert "ignored for TITLE" in team.run("stack deploy s")
    team.change(Deployment, lambda one: replace(one, state=FAILED) if one.number == 3 else one)
    team.run(between)
    assert "ignored for TITLE" in team.run("stack deploy s")


def test_a_colleague_gets_the_notes_that_another_has_seen(team):
    files = {"compose.yaml": "services: {web: {image: web, environment: [A, TAG]}}"}
    team.enter("ann", files | {"prod.env": "A=1"})
    team.run("stack deploy s --env-file prod.env")
    notes = "using --env-file prod.env", "override.yaml is not read", "TAG is from your shell"
    for name in ("bob", "cleo"):
        team.enter(name, files | {"compose.override.yaml": "{}"})
        said = team.run("stack deploy s", env={"TAG": "1"})
        assert [note for note in notes if note not in said] == []
