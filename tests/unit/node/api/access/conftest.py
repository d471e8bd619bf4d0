"""An API with the stacks `shop` and `rival`, at which a test can be any caller."""

import base64
import json

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.task import TaskState
from node.api.app import make_app
from node.listeners.leader_proxy import CALLER_HEADER
from tests.support import build
from tests.support.api_daemon import api_daemon

PASSWORD = "hunter2"  # in environments, configs and compose files, which `discover` must not see


def encoded(text):
    return base64.b64encode(text.encode()).decode()


def service(name="shop_new", stack="shop", labels=None, task=None, **container):
    return {
        "Name": name,
        "Labels": {STACK: stack} | (labels or {}),
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"} | container} | (task or {}),
    }


def stack(name):
    web = service(
        f"{name}_web",
        name,
        labels={"shoal.route": f"{name}.test:80"},
        task={"Networks": [{"Target": f"{name}_net"}]},
        Env=[f"PASSWORD={PASSWORD}"],
        Args=[PASSWORD],
        Mounts=[{"Source": f"{name}_data", "Target": "/data"}],
    )
    return {
        "Name": name,
        "Source": PASSWORD,
        "Services": [web],
        "Networks": [{"Name": f"{name}_net", "Driver": "overlay"}],
        "Secrets": [{"Name": f"{name}_key", "Data": encoded("ann:never shown")}],
        "Configs": [{"Name": f"{name}_conf", "Data": encoded(PASSWORD)}],
    }


class Api:
    def __init__(self, daemon, client):
        self.daemon = daemon
        self.client = client
        self.store = daemon.manager.store

    def request(self, role, method, path, body=None, *, stacks=("shop",), headers=None):
        caller = {"Name": "ci", "Via": "access", "Role": role, "Stacks": stacks}
        headers = {CALLER_HEADER: json.dumps(caller)} | (headers or {})
        return self.client.request(method, path, json=body, headers=headers)

    async def call(self, *words, **more):
        """Return the status and the text of the answer."""
        async with self.request(*words, **more) as answer:
            return answer.status, await answer.text()

    async def admin(self, method, path, body=None, **more):
        status, text = await self.call("admin", method, path, body, stacks=("*",), **more)
        assert status < 300, text
        return json.loads(text) if text else None

    async def deploy(self, spec, **more):
        return await self.call("deploy", "POST", "/services/create", spec, **more)

    async def update(self, role, name, change, query=""):
        found = await self.admin("GET", f"/services/{name}")
        change(found["Spec"])
        path = f"/services/{name}/update?version={found['Version']['Index']}{query}"
        return await self.call(role, "POST", path, found["Spec"])

    async def report_volumes(self, **inventory):
        def write(tx):
            for node in tx.find(Node):
                tx.put(replace(node, volumes=VolumeInventory(**inventory)))

        await self.store.update(write)


@pytest.fixture
async def api(tmp_path, monkeypatch):
    async with (
        api_daemon(tmp_path, monkeypatch) as daemon,
        TestClient(
            TestServer(make_app(daemon, forwarded=True)), timeout=aiohttp.ClientTimeout(total=60)
        ) as client,
    ):
        found = Api(daemon, client)
        await found.report_volumes()
        for name in ("shop", "rival"):
            await found.admin("POST", f"/shoal/stacks/{name}/deployments", {"Stack": stack(name)})
            volume = {"Name": f"{name}_data", "Labels": {STACK: name}}
            await found.admin("POST", "/volumes/create", volume)
            [web] = found.store.view().find(Service, name=f"{name}_web")
            task = build.task(web, id=f"{name}task", node="node-web", state=TaskState.RUNNING)
            await found.store.update(lambda tx, task=task: tx.put(task))
            labels = {"com.docker.swarm.task.id": task.id}
            body = {"Image": "web:latest", "Labels": labels}
            await found.admin("POST", f"/containers/create?name={task.name}", body)
        await found.report_volumes(
            plain=("shop_data", "rival_data", "shop_loose", "shop_lent"),
            mounted=("shop_host",),
            stacks={"shop_data": "shop", "rival_data": "rival", "shop_lent": "rival"},
        )
        yield found
