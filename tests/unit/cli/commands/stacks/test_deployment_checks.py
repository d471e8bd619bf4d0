"""Tests what `stack deploy` asks the cluster before it builds."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError, NoResponse
from cli.main import shoal


class Leader:
    def __init__(self):
        self.stack = {"Services": []}
        self.last = {"Number": 1, "State": "succeeded", "Notes": []}
        self.digest, self.problems, self.steps = "a", [], []

    def call(self, method, path, body=None, query=None, **_):
        if path.startswith("/distribution"):
            self.steps.append("look up")
            if not self.digest:
                raise ApiError(404, "manifest unknown")
            return {"Descriptor": {"digest": "sha256:" + self.digest * 64}}
        if method == "GET":
            history = {
                "TakesProjectFiles": True,
                "Deployments": [self.last],
                "Changes": [],
            }
            services = [{"Spec": one} for one in self.stack["Services"]]
            return {"/services": services, "/shoal/stacks/s": self.stack}.get(path, history)
        if query.get("dryRun"):
            self.steps.append("check")
            return {"Problems": self.problems}
        self.stack = body["Stack"]
        return {}

    def run(self, keys="", verb="deploy"):
        self.steps.clear()
        Path("compose.yaml").write_text(f"services: {{a: {{build: .}}, b: {{image: b, {keys}}}}}")
        return CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", verb, "s"])


@pytest.fixture
def leader(tmp_path, monkeypatch):
    made = Leader()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Client, "call", made.call)
    monkeypatch.setattr("cli.client.registry_auth.registry_auth_header", lambda _: {})
    monkeypatch.setattr("cli.commands.stacks.stack_deploy.follow_deployment", lambda *_, **__: None)
    monkeypatch.setattr(
        "cli.commands.stacks.stack_builds.build_stack_images",
        lambda *_, **__: made.steps.append("build"),
    )
    return made


def test_each_release_is_checked_before_its_build(leader):
    for _ in range(2):
        assert leader.run().exit_code == 0
        assert leader.steps == ["look up", "check", "build"]


def test_a_missing_image_is_named_with_the_other_problems(leader):
    leader.digest, leader.problems = "", ["port 80 is in use"]
    assert "shows no b:latest" in leader.run().stderr
    assert "build" not in leader.steps


@pytest.mark.parametrize("verb", ["plan", "deploy"])
def test_an_unsupported_key_hides_no_problem_of_the_cluster(leader, verb):
    leader.problems = ["port 80 is in use"]
    first, second = str(leader.run("volumes_from: [a]", verb).exception).splitlines()
    assert "volumes_from" in first
    assert "port 80" in second
    assert leader.steps == ["check"]


def test_an_unsupported_key_is_named_without_a_cluster(leader, monkeypatch):
    def call(*_, **__):
        raise NoResponse("no daemon")

    monkeypatch.setattr(Client, "call", call)
    assert "volumes_from" in str(leader.run("volumes_from: [a]").exception)
