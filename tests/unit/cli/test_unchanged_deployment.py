"""Checks the exit code of `stack deploy` when it has nothing to change."""

import contextlib
from types import SimpleNamespace

import pytest

from cli.commands.stacks import stack_deployments
from cli.daemon.errors import CliError
from cli.output.progress import routes
from common.model.routes import NO_ROUTE, NO_TASK


@pytest.mark.parametrize("answer", ["http", NO_TASK, NO_ROUTE])
def test_it_fails_if_a_route_no_longer_answers(monkeypatch, answer):
    route = {"Name": "app.test", "Service": "shop_web", "Port": 8000, "Tasks": 2, "Proxies": 3}
    shown = {"/shoal/routes": [route | {"Answer": answer}]}
    client = SimpleNamespace(get=lambda path, **_: shown.get(path, []))
    started = {"Deployment": {"State": "succeeded"}, "Parts": []}
    monkeypatch.setattr(stack_deployments, "_wait", lambda *_: started["Deployment"])
    monkeypatch.setattr(routes, "WAIT_S", 0)
    how = stack_deployments.Waiting(False, 0, quiet=True, verbose=False, as_json=False)
    fails = pytest.raises(CliError, match=r"route app.test does not answer: .*why shop_web")
    with fails if answer != "http" else contextlib.nullcontext():
        stack_deployments.follow(client, "shop", started, how)
