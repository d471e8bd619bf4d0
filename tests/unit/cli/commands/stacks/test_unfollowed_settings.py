"""Settings that a deployment must not leave out in silence, or with only a note."""

import pytest

from common.model.network import Network
from tests.support.team import running_team

CONNECTED = "services: {web: {image: w, environment: [A=$A]}, db: {image: db:1}}"
CUT_OFF = CONNECTED.replace("image: w", "image: w, network_mode: none")


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.enter("ann", {"compose.yaml": CUT_OFF, ".env": "A=1"})
        yield made


def networks(team):
    attached = team.web.task_template.networks
    specs = (team.store.view().get(Network, attachment.target).spec for attachment in attached)
    return [(spec.name, spec.internal) for spec in specs]


def test_a_service_without_a_network_is_alone_on_an_internal_one(team):
    team.role = "deploy"
    for command in ("stack deploy s", "stack env set s A=2", "stack deploy s"):
        assert "left out" not in team.run(command)
        assert networks(team) == [("s_web-none", True)]
    for compose, wanted in ((CONNECTED, ("s_default", False)), (CUT_OFF, ("s_web-none", True))):
        team.enter("ann", {"compose.yaml": compose})
        team.run("stack deploy s")
        assert networks(team) == [wanted]


def test_a_service_that_was_deployed_with_its_network_keeps_it(team, monkeypatch):
    with monkeypatch.context() as older:
        older.setattr("common.compose.no_network.isolate_services", lambda *_: None)
        team.run("stack deploy s")
    assert "none is left out" in team.run("stack deploy s")
    assert networks(team) == [("s_default", False)]


def test_a_published_port_keeps_the_network(team):
    team.enter("ann", {"compose.yaml": CUT_OFF.replace("image: w", "image: w, ports: ['81:80']")})
    assert "published port" in team.run("stack deploy s")
    assert networks(team) == [("s_default", False)]


def test_a_misspelt_extension_and_an_empty_config_are_named(team):
    more = "\nx-Shoal: {paths: {}}\nconfigs: {page: {file: page.html}}"
    team.enter("ann", {"compose.yaml": CONNECTED + more, "page.html": ""})
    said = team.run("stack deploy s", fails=True)
    assert "x-Shoal: is ignored; did you mean x-shoal?" in said
    assert "0 bytes in s_page" in said
