"""Steps and programs that several tests of a whole cluster use."""

import asyncio
import collections
import contextlib
import json
import shutil
from dataclasses import replace
from pathlib import Path

from common.model.access_control import AccessRole, Caller
from common.model.node import NodeState
from tests.support.cluster.queries import node_names
from tests.support.cluster.registry import Program

JOB = Program(ports=(), exits_after_s=0.5)
WORKER = Program(ports=())


async def output_of(cluster, line, *words, code=0, **options):
    """Run a command that has to exit with `code`, and return all its output."""
    result = await cluster.attempt(line, *words, **options)
    assert result.exit_code == code, f"shoal {line}\n{result.output}"
    return result.output


async def json_rows(cluster, line, **options):
    result = await cluster.shoal(line, "--format=json", **options)
    return [json.loads(row) for row in result.stdout.splitlines()]


async def deploy(cluster, arguments, services, *, volumes=(), **options):
    file = {"services": services, "volumes": {name: {} for name in volumes}}
    cluster.write({"compose.yaml": json.dumps(file)})
    return await output_of(cluster, f"stack deploy {arguments}", **options)


def deploy_role(stack):
    return Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=(stack,))


def change_program(process, **fields):
    process.program = replace(process.program, **fields)


def append_to(process, inside, text):
    before = process.read(inside) if process.path(inside).exists() else ""
    process.write(inside, before + text)


async def crash(cluster, process):
    """End `process`, and wait for its successor."""
    process.exit(1)
    await cluster.until(lambda: process.name in {other.name for other in cluster.running()})
    assert await cluster.settle(1)


async def until_node(cluster, name, state: NodeState):
    await cluster.until(lambda: cluster.find_leader() and name in node_names(cluster, state), 90)


@contextlib.asynccontextmanager
async def placing_on(cluster, name):
    """Pause the other nodes. Unlike a constraint, this leaves new tasks free to move later."""
    others = [machine.name for machine in cluster.machines if machine.name != name]
    for other in others:
        await cluster.shoal(f"node update --availability pause {other}")
    yield
    await cluster.shoal("node activate", *others)


@contextlib.contextmanager
def in_checkout(cluster, name):
    """Write files and run commands in a directory of its own."""
    project = cluster.project
    cluster.project = project / name
    cluster.project.mkdir(parents=True, exist_ok=True)
    try:
        yield cluster.project
    finally:
        cluster.project = project


@contextlib.asynccontextmanager
async def visiting(cluster, host, *machines):
    """Visit a route at each of the machines ten times a second, and count the statuses."""
    statuses = collections.Counter()

    async def visit_often():
        while True:
            statuses.update(cluster.proxies.visit(host, at=name).status for name in machines)
            await asyncio.sleep(0.1)

    visitors = asyncio.create_task(visit_often())  # noqa: TID251 - a group would wrap failures
    try:
        yield statuses
    finally:
        visitors.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await visitors


def copy_volumes(job, repository: Path):
    """Act as a user's job, which saves its volumes as the version "latest", or restores one."""
    version = job.env.get("SHOAL_BACKUP_VERSION") if job.service.endswith("-restore") else None
    for mount in job.record.mounts:
        if mount.destination.startswith("/volumes/"):
            saved = repository / (version or "latest") / Path(mount.destination).name
            if version is None:
                shutil.copytree(mount.source, saved, dirs_exist_ok=True)
            elif saved.exists():
                shutil.copytree(saved, mount.source, dirs_exist_ok=True)
                job.log(f"took {version}")
