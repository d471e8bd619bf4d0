"""Tests which fields the request for a deployment has, as older leaders refuse unknown ones."""

import pytest

from tests.support.team import running_team

COMPOSE = "name: s\nservices: {web: {image: 'web:1', environment: ['KEY=${KEY}']}}"


@pytest.mark.parametrize(
    ("flag", "is_old", "is_sent"),
    [("--overwrite-env", False, True), ("--overwrite-env", True, False), ("", False, False)],
)
def test_overwrite_env_is_sent_only_to_a_leader_that_knows_it(
    tmp_path, monkeypatch, flag, is_old, is_sent
):
    with running_team(tmp_path, monkeypatch) as team:
        call, fields = team.call, set()

        def as_leader(method, path, body=None, *more, **named):
            fields.update(body or ())
            answer = call(method, path, body, *more, **named)
            if is_old and isinstance(answer, dict):
                answer.pop("ChecksLosses", None)  # as in release 0.5.0
            return answer

        monkeypatch.setattr(team, "call", as_leader)
        team.enter("ann", {"compose.yaml": COMPOSE, ".env": "KEY=1"})
        team.run(f"stack deploy {flag}")
        assert team.env == {"KEY": "1"}
    assert ("OverwriteEnv" in fields) is is_sent
