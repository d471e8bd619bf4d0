"""Tests `inspect --pretty`, and the marks in lists of nodes and tasks."""

from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal
from cli.output.views.inspect_pretty import format_fields

NOW = "2026-01-01T00:00:00Z"
ANSWERS: dict[str, Any] = {
    "/networks": [{"Id": "n1", "Name": "app"}],
    "/services": [{"ID": "s1", "Spec": {"Name": "web"}}],
    "/services/web": {
        "ID": "s1",
        "Spec": {
            "Name": "web",
            "Labels": {"tier": "front"},
            "Mode": {"Replicated": {"Replicas": 0}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "web:1", "Args": ["a b"], "Init": False},
                "Resources": {"Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 1 << 26}},
                "Networks": [{"Target": "n1"}],
            },
        },
        "Endpoint": {
            "Ports": [
                {
                    "PublishedPort": 8080,
                    "TargetPort": 80,
                    "Protocol": "tcp",
                    "PublishMode": "ingress",
                }
            ]
        },
    },
    "/info": {"Swarm": {"NodeID": "m1"}},
    "/nodes": [
        {
            "ID": "m1",
            "Description": {"Hostname": "one"},
            "Status": {"State": "ready"},
            "Spec": {"Availability": "active"},
        }
    ],
    "/nodes/one": {
        "ID": "m1",
        "CreatedAt": NOW,
        "Spec": {"Availability": "active", "Role": "manager"},
        "Status": {"State": "ready", "Addr": "10.0.0.1"},
        "Description": {"Hostname": "one"},
        "ManagerStatus": {"Leader": True, "Reachability": "reachable", "Addr": "10.0.0.1:2377"},
    },
    "/configs/motd": {
        "ID": "c1",
        "CreatedAt": NOW,
        "UpdatedAt": NOW,
        "Spec": {"Name": "motd", "Data": "aGkKdGhlcmUK"},
    },
    "/configs/c1/versions": [],
    "/tasks": [
        {
            "ID": "t1",
            "ServiceID": "s1",
            "NodeID": "m1",
            "Slot": 1,
            "CreatedAt": NOW,
            "DesiredState": "running",
            "Status": {"State": "running", "Timestamp": NOW},
            "Spec": {},
        }
    ],
}


@pytest.fixture(autouse=True)
def daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    def get(self: Client, path: str, **_: object) -> Any:
        if path not in ANSWERS:
            raise ApiError(404, f"{path} not found")
        return ANSWERS[path]

    monkeypatch.setattr(Client, "get", get)


def run(*words: str) -> Result:
    return CliRunner().invoke(shoal, ["-H", "unix:///none", *words])


def test_pretty_service_shows_only_settings_that_are_set() -> None:
    assert (
        run("service", "inspect", "--pretty", "web").output
        == """\
ID:           s1
Name:         web
Labels:
  tier: front
Service Mode: Replicated
Replicas:     0
ContainerSpec:
  Image: web:1
  Args:  'a b'
  Init:  false
Resources:
  Limits:
    CPU:    0.5
    Memory: 64MiB
Networks:
  app
Ports:
  8080->80/tcp (ingress)
"""
    )


def test_pretty_shows_nodes_and_the_text_of_configs() -> None:
    node = run("node", "inspect", "--pretty", "one").output.split("\n")
    assert {"Hostname:  one", "  Availability: Active", "  Leader:      Yes"} <= {*node}
    assert run("config", "inspect", "--pretty", "motd").output.endswith("Data:\n  hi\n  there\n")


def test_pretty_shows_existing_configs_although_others_are_missing() -> None:
    found = run("config", "inspect", "--pretty", "nope", "motd")
    assert "Name:       motd" in found.output
    assert found.exit_code == 1


def test_pretty_cannot_be_combined_with_a_template() -> None:
    refused = run("node", "inspect", "--pretty", "-f", "{{.ID}}", "one")
    assert "give one of them" in str(refused.exception)


@pytest.mark.parametrize("command", [("service", "ps", "web"), ("node", "ps", "one")])
def test_no_resolve_shows_ids_instead_of_names(command: tuple[str, ...]) -> None:
    columns = "--format", "{{.Name}} {{.Node}}"
    assert run(*command, *columns).output == "web.1 one\n"
    assert run(*command, *columns, "--no-resolve").output == "s1.1 m1\n"


def test_templates_for_nodes_have_the_plain_id() -> None:
    """In templates, a node's id has no mark for the present node.

    A mark after the id would be passed to the next command in a script.
    """
    assert run("node", "ls", "--format", "{{.ID}} {{.Self}} {{.TLSStatus}}").output == (
        "m1 true Unknown\n"
    )
    assert "m1 *" in run("node", "ls").output


def test_a_label_without_a_value_is_shown() -> None:
    assert format_fields({"Name": "", "Labels": {"ssd": ""}}).split() == ["Labels:", "ssd:"]
