"""Tests which paths of a stack's services are named as lost, and that the remedies end that."""

import json
import re

import pytest
import yaml
from aiohttp import web

from tests.support.cluster.network import INTERNET
from tests.support.registry import TestImage, digest, index
from tests.unit.manager.diagnosis.cluster import Cluster
from worker.images.store import manifest as manifests

DATA = "/var/lib/db/data"


class Stacks(Cluster):
    async def said(self, command, file, resolve="never"):
        """Return the warnings of a command about lost files."""
        self.file.write_text(json.dumps(file))
        result = await self.run(f"stack {command} --resolve-image {resolve} -f {self.file} s")
        return re.findall(r"^Warning: (.* loses the files .*)$", result.stderr, re.MULTILINE)

    async def why(self):
        found = [one for one in await self.problems() if "loses the files" in one["Text"]]
        return [f"{p['Name']} {p['Text']}: {p['Reasons'][0]}; {p['Remedy']}" for p in found]


@pytest.fixture
async def cluster():
    async with Stacks() as cluster:
        cluster.registry.push("db:1", volumes=(f"{DATA}/",))
        yield cluster


def compose(text, **keys):
    return {
        "services": {"db": {"image": "db:1"} | keys | yaml.safe_load(text)},
        "volumes": {"v": None},
    }


def scaled(text):
    """Return a file with two replicas, because a single one keeps its anonymous volumes."""
    return compose(text, scale=2)


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("text", "lost", "reason"),
    [
        ("{}", DATA, "its image declares a VOLUME there;"),
        ("volumes: ['v:/var/lib/db']", DATA, "which the mount at /var/lib/db does not hold"),
        ("volumes: ['/srv:/var/lib/db']", DATA, "which the mount at /var/lib/db does not hold"),
        (f"volumes: ['v:{DATA}/inner']", DATA, "its image declares a VOLUME there;"),
        ("volumes: ['v:/var/lib/db/dat']", DATA, "its image declares a VOLUME there;"),
        (f"{{volumes: [{DATA}]}}", DATA, "has no name"),
        ("{image: 'web:latest', volumes: ['/a$$b c']}", "/a$b c", "has no name"),
    ],
)
@pytest.mark.parametrize("remedy", ["keep", "scratch"])
async def test_plan_deployment_and_why_name_a_line_that_ends_the_warning(
    cluster, text, lost, reason, remedy
):
    await cluster.run("image pull db:1", "image pull web:latest")
    file = scaled(text)
    [warning] = await cluster.said("plan", file)
    assert warning.startswith(f"s_db loses the files in {lost} whenever")
    assert reason in warning
    assert await cluster.said("deploy -d", file) == await cluster.why() == [warning]
    assert await cluster.said("deploy -d", file) == [warning]
    mount, volume, scratch = map(yaml.safe_load, re.findall('"(.*?)"', warning))
    service = file["services"]["db"]
    if "shoal.volumes" in scratch and remedy == "scratch":
        assert ":" not in "".join(service.get("volumes", ()))  # it would weaken other volumes
        service["deploy"] = {"labels": scratch}
    else:
        service["volumes"] = [] if "in place of" in warning else service.get("volumes", [])
        service["volumes"] += mount if remedy == "keep" else []
        service |= scratch if remedy == "scratch" else {}
        file["volumes"] |= volume
    assert await cluster.said("plan", file) == await cluster.said("deploy -d", file) == []
    assert await cluster.why() == []


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "text",
    [
        f"volumes: ['/srv:{DATA}']",
        f"tmpfs: ['{DATA}:uid=7']",
        f"volumes: [{DATA}]",
        "tmpfs: /var/lib",
        "deploy: {mode: global}",
        "deploy: {mode: replicated-job}",
        "{image: 'web:latest', volumes: ['/srv:/app', /app/vendor]}",
        "{image: 'web:latest', volumes: [/app/node_modules]}",
    ],
)
async def test_scratch_and_kept_files_get_no_warning(cluster, text):
    await cluster.run("image pull db:1", "image pull web:latest")
    assert await cluster.said("plan", compose(text)) == []
    assert await cluster.said("deploy -d", compose(text)) == await cluster.why() == []


async def test_tasks_show_an_image_that_the_leader_does_not_have(cluster):
    await cluster.add_workers("m2")
    await cluster.run("node drain m1", "image pull web:latest")
    await cluster.said("deploy -d", scaled("{}"))
    [warning] = await cluster.why()
    assert await cluster.said("plan", scaled("{}")) == [warning]
    assert await cluster.said("plan", scaled("image: 'db:2'")) == [warning]
    assert await cluster.said("plan", scaled("image: 'web:latest'")) == []


async def test_the_first_plan_asks_the_registry_only_if_the_client_has(cluster):
    architecture, asked = manifests.parse_platform().architecture, []
    image = TestImage(architecture=architecture, Volumes={DATA: {}}, Env=["PGDATA=/own"])
    whole = index((image, architecture))
    blobs = image.blobs | {digest(image.manifest): image.manifest}

    async def answer(request):
        asked.append(request.path)
        return web.Response(body=blobs.get(request.path.rpartition("/")[2], whole))

    registry = web.Server(answer)
    cluster.simulation.network.listen(INTERNET, 5000).serve(lambda _: registry())
    name = "registry.test:5000/db"
    assert await cluster.said("plan", scaled(f"image: {name}@{digest(whole)}")) == asked == []
    [warning] = await cluster.said("plan", scaled(f"image: {name}"), "always")
    assert DATA in warning
    file = compose(f"{{image: {name}, command: postgres}}")
    assert "files in /own whenever" in (await cluster.said("plan", file, "always"))[0]


async def test_only_services_of_stacks_are_warned_of(cluster):
    await cluster.run("service create --name alone db:1")
    assert await cluster.why() == []
    await cluster.run("service create --name s_db --label com.docker.stack.namespace=s db:1")
    [warning] = await cluster.why()
    assert f'"- db-var-lib-db-data:{DATA}"' in warning
