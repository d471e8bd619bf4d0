"""Several checkouts of a project, which use the real commands and the real API.

The manager has the product's components, but no loop and no task runs: these tests read what a
command has stored. To test what happens next, use `simulated_cluster`.
"""

import asyncio
import contextlib
import json
import random

from aiohttp.test_utils import TestClient, TestServer
from click.testing import CliRunner
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal
from common.model.deployment import RUNNING, SUCCEEDED, Deployment
from common.model.service import Service
from node.api.app import make_app
from node.listeners.leader_proxy import CALLER_HEADER
from tests.support.api_daemon import api_daemon
from tests.support.simulation.product_leader import manager_components


class Team:
    def __init__(self, directory, patch, loop, http, store):
        self._directory, self._patch, self._loop, self._http = directory, patch, loop, http
        self.store = store
        self.role = "admin"
        self.caller = "root"
        self.stacks = ["s"]
        self.env_from = []

    def call(self, method, path, body=None, query=None, **_):
        stacks = ["*"] if self.role == "admin" else self.stacks
        caller = {"Name": self.caller, "Via": "access", "Role": self.role, "Stacks": stacks}
        caller["EnvFrom"] = [] if self.role == "admin" else self.env_from
        params = {k: json.dumps(v).strip('"') for k, v in (query or {}).items() if v is not None}

        async def ask():
            headers = {CALLER_HEADER: json.dumps(caller)}
            sent = await self._http.request(method, path, json=body, params=params, headers=headers)
            if sent.status >= 400:
                raise ApiError(sent.status, (await sent.json())["message"])
            return await sent.json() if await sent.read() else None

        return [] if path == "/shoal/nodes/paths" else self._loop.run_until_complete(ask())

    def enter(self, name, files):
        (self._directory / name).mkdir(exist_ok=True)
        self._patch.chdir(self._directory / name)
        for path, text in files.items():
            file = self._directory / name / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def change(self, kind, change):
        self.update(lambda tx: [tx.put(change(one)) for one in tx.find(kind)])

    def update(self, write):
        self._loop.run_until_complete(self.store.update(write))

    def run(self, line, *more, fails=False, resolves=False, **given):
        words = [*line.split(), *more]
        if {"deploy", "set", "unset", "plan"} & {*words} and not resolves:
            words += ["--resolve-image", "never"]
        if {"deploy", "set", "unset", "rollback", "scale"} & {*words}:
            words.append("--detach")
        said = CliRunner().invoke(shoal, ["-H", "unix:///none", *words], **given)
        if said.exception and not fails:
            raise said.exception
        assert bool(said.exit_code) == fails, said.output
        self.change(Deployment, lambda d: replace(d, state=SUCCEEDED) if d.state == RUNNING else d)
        return said.output + str(said.exception or "")

    @property
    def web(self):
        return self.store.view().find(Service, name="s_web")[0].spec

    @property
    def env(self):
        return dict(line.partition("=")[::2] for line in self.web.task_template.container_spec.env)


def _use_product_components(manager):
    components = manager_components(manager.store, random.Random(2))
    leader = components.create_leader_components()
    manager.api = components.api
    manager.leader_components = leader
    manager.dispatcher = leader.dispatcher
    manager.route_monitor = leader.routes.monitor


@contextlib.contextmanager
def running_team(tmp_path, monkeypatch):
    """Yield a Team whose cluster has no stack."""

    async def serve():
        async with (
            api_daemon(tmp_path / "node", monkeypatch) as daemon,
            TestClient(TestServer(make_app(daemon, forwarded=True))) as http,
        ):
            _use_product_components(daemon.manager)
            ready.set_result((http, daemon.manager.store))
            await done.wait()

    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        ready, done = loop.create_future(), asyncio.Event()
        server = loop.create_task(serve())
        made = Team(tmp_path, monkeypatch, loop, *runner.run(asyncio.wait_for(ready, 60)))
        monkeypatch.setattr(Client, "call", lambda _, *words, **more: made.call(*words, **more))
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        monkeypatch.setattr(Client, "require_shoal_daemon", lambda _: None)
        try:
            yield made
        finally:
            done.set()
            loop.run_until_complete(server)
