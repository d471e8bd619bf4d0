"""The digest of a build's sources would confirm a guessed build argument."""

import json
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from common.model.base import Annotations
from common.model.deployment import Deployment
from common.model.extension_labels import SOURCES
from common.model.service import Service
from common.model.stack import StackObjectChange
from common.model.task import Task
from manager.deployments import contents
from tests.unit.node.api.access.conftest import stack

DIGEST = "d1e5" * 8
PATHS = """/services /services/shop_web /services/shop_web/history /tasks /tasks/shoptask
    /shoal/stacks/shop/deployments /shoal/stacks/shop/deployments/1 /shoal/stacks/shop
    /shoal/history /shoal/audit /shoal/problems /containers/json"""


@pytest.mark.parametrize("role", ["discover", "view", "deploy"])
async def test_only_those_who_deploy_see_it(api, role):
    api.daemon.manager.dispatcher.shown_usage = SimpleNamespace(get=lambda _: None, request=len)
    for end in "012":
        spec = stack("shop")
        spec["Services"][0]["Labels"][SOURCES] = DIGEST[:-1] + end
        await api.admin("POST", "/shoal/stacks/shop/deployments", {"Stack": spec})

    def write(tx):
        [web] = tx.find(Service, name="shop_web")
        annotations = Annotations(name="shop_web", labels=web.spec.labels)
        tx.put(replace(tx.get(Task, "shoptask"), service_annotations=annotations))
        changed = (f"{SOURCES}: none → {DIGEST}",)  # as release 0.6.0 has stored it
        parts = (StackObjectChange(kind="service", name="a", action="update", changed=changed),)
        for one in tx.find(Deployment, stack="shop"):
            tx.put(replace(one, packed=contents.pack(replace(contents.unpack(one), parts=parts))))

    await api.store.update(write)
    answers = {path: await api.call(role, "GET", path) for path in PATHS.split()}
    assert role == "discover" or {status for status, _ in answers.values()} == {200}
    shown = [path for path, (_, text) in answers.items() if DIGEST[:20] in text]
    assert bool(shown) == (role == "deploy"), shown
    guess = quote(json.dumps({"label": [f"{SOURCES}={DIGEST[:-1]}2"]}))
    for path in ("/services", "/tasks"):
        _, text = await api.call(role, "GET", f"{path}?filters={guess}")
        assert bool(json.loads(text)) == (role == "deploy")
