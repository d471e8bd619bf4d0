"""Sends random requests to the routes of the API."""

import json
import random
import re
from typing import Any

import aiohttp
from yarl import URL

from common.model.cluster import ClusterSpec
from common.model.container import ContainerCreate, NetworkConnect, NetworkDisconnect
from common.model.network import NetworkSpec
from common.model.secret import ConfigSpec, SecretSpec
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec
from node.api.cluster.nodes import NodeUpdate
from node.api.cluster.swarm import UnlockRequest
from node.api.containers.exec import ExecStart
from node.api.volumes import VolumeCreate
from node.membership.addresses.init_join_requests import InitRequest, JoinRequest
from tests.support.finders import odd_values
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.exec import ExecConfig

BODIES: dict[str, type] = {
    "/containers/create": ContainerCreate, "/containers/{id}/update": ContainerUpdate,
    "/containers/{id}/exec": ExecConfig, "/exec/{id}/start": ExecStart,
    "/networks/create": NetworkSpec, "/networks/{id}/connect": NetworkConnect,
    "/networks/{id}/disconnect": NetworkDisconnect, "/volumes/create": VolumeCreate,
    "/services/create": ServiceSpec, "/services/{id}/update": ServiceSpec,
    "/secrets/create": SecretSpec, "/secrets/{id}/update": SecretSpec,
    "/configs/create": ConfigSpec, "/configs/{id}/update": ConfigSpec,
    "/nodes/{id}/update": NodeUpdate, "/swarm/update": ClusterSpec, "/swarm/init": InitRequest,
    "/swarm/join": JoinRequest, "/swarm/unlock": UnlockRequest,
}  # fmt: skip
PARAMETERS = (
    "all", "filters", "limit", "size", "since", "until", "before", "tail", "stdout", "stderr",
    "follow", "version", "force", "t", "h", "w", "signal", "name", "platform", "names", "repo",
    "tag", "type", "verbose", "status", "condition", "path", "changes", "container", "rollback",
    "rollbackTo", "ps_args", "fromSrc", "scope", "detachKeys", "after", "dryRun", "buildargs",
    "labels", "cachefrom", "dockerfile", "memory", "extrahosts", "ulimits", "keep-storage",
)  # fmt: skip
FILTERS = ("name", "label", "id", "until", "status", "dangling", "publish", "ancestor", "before",
           "network", "exited", "driver", "reference", "type", "node", "service")  # fmt: skip


async def refuse_connection(*_: object, **__: object) -> None:
    """Keep the daemon from contacting registries and other servers.

    Otherwise, a random request could push an image to Docker Hub, or import one from any address.
    """
    raise aiohttp.ClientConnectionError("this test has no network")


async def create_objects(session: aiohttp.ClientSession) -> None:
    """Create one object of each kind with the name `web`."""
    file = {"Name": "web", "Data": "eA=="}
    made = {
        "/containers/create?name=web": {"Image": "web"}, "/networks/create": {"Name": "web"},
        "/volumes/create": {"Name": "web"}, "/secrets/create": file, "/configs/create": file,
    }  # fmt: skip
    for path, body in made.items():
        async with session.post(f"http://d{path}", json=body) as answer:
            assert answer.status == 201, await answer.text()


def random_query(rng: random.Random) -> dict[str, str]:
    chosen = {name: odd_values.text(rng) for name in rng.sample(PARAMETERS, rng.randrange(5))}
    if rng.random() < 0.3:
        chosen["version"] = str(rng.randrange(9))
    if rng.random() < 0.5:
        wanted: Any = {name: [odd_values.text(rng)] for name in rng.sample(FILTERS, 2)}
        chosen["filters"] = json.dumps(odd_values.odd(rng) if rng.random() < 0.2 else wanted)
    return chosen


def random_body(path: str, rng: random.Random) -> bytes | None:
    if path not in BODIES:
        return None if rng.random() < 0.8 else b"{"
    data = odd_values.value(BODIES[path], rng)
    if isinstance(data, dict) and path == "/containers/create":
        data["Image"] = "web"
    elif isinstance(data, dict) and path.startswith("/services"):
        container = odd_values.value(ContainerSpec, rng, mistakes=0.01)
        data |= {"Name": "web" if "{id}" in path else f"s{rng.randrange(10**9)}"}
        if isinstance(container, dict) and rng.random() < 0.9:
            data["TaskTemplate"] = {"ContainerSpec": container | {"Image": "web"}}
    text = json.dumps(data).encode()
    return text if rng.random() < 0.95 else text[: len(text) // 2]


def send_random_request(
    session: aiohttp.ClientSession, method: str, path: str, rng: random.Random
) -> Any:
    """Send a request to `path`, whose placeholders are filled in."""
    target = re.sub(r"\{\w+\}", lambda _: rng.choice(("x", "web", "%2e%2e", "a%00b")), path)
    url = URL(f"http://d{rng.choice(('', '/v1.24', '/v1.43'))}{target}", encoded=True)
    return session.request(
        "GET" if method == "*" else method,
        url,
        params=random_query(rng),
        data=random_body(path, rng),
        headers={"Content-Type": "application/json"},
    )
