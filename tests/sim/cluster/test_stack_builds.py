"""Deploys stacks with `build:`, and checks which steps run again and which tasks are replaced."""

import asyncio
import collections
import contextlib
import dataclasses
import io
import itertools
import os
from unittest.mock import Mock

import pytest

from cli.client.connection import Connection, read_response
from common.disk import disk_space
from lab.images import architecture
from node.api.cluster.leader_routing import READ_WAIT_S
from node.membership.peer_api.image_replication import CHECK_S
from tests.sim.cluster.steps import JOB, deploy, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.daemon_process import current_machine
from tests.support.cluster.queries import only_process, services
from tests.support.fakes.leaderless_proxy import REFUSAL
from worker.images.store import reserve_guard

ONE_STAGE = 'FROM scratch AS compile\nCOPY source.txt /\nRUN compile\nCMD ["serve"]\n'
TWO_STAGES = f'{ONE_STAGE}FROM scratch\nCOPY --from=compile /program /\nCMD ["serve"]\n'
WITHOUT_RUN = 'FROM scratch\nARG TARGETARCH\nCOPY source.txt /$TARGETARCH\nCMD ["serve"]\n'
IDLE_WORKER = {"build": "web", "deploy": {"replicas": 0}}
# Each of them has a build cache of its own.
SENDERS = {"admin": {}, "role": {"caller": deploy_role("shop")}, "other manager": {"on": "m2"}}


class Project:
    def __init__(self, cluster, dockerfile):
        self.cluster = cluster
        self.web = {"build": "web", "deploy": {"update_config": {"monitor": "1ms"}}}
        self.services = {"web": self.web}
        self.write("Dockerfile", dockerfile)
        self.write("source.txt", "first")
        cluster.on_start = self.run_step

    def run_step(self, process):
        """No two runs give the same file, as with most compilers."""
        if not process.task_id:
            process.program = JOB
            process.write("/program", f"{process.read('/source.txt')} {len(self.cluster.started)}")

    def write(self, name, text):
        self.cluster.write({f"web/{name}": text})

    async def deploy(self, flags="", *, by="admin", code=0):
        return await deploy(self.cluster, f"{flags} shop", self.services, code=code, **SENDERS[by])

    async def prune(self, on="m1"):
        await self.cluster.shoal("system prune --all --force", on=on)

    def template(self, service="web"):
        return services(self.cluster)[f"shop_{service}"].spec.task_template

    def image(self, service="web"):
        return self.template(service).container_spec.image

    def program(self):
        return only_process(self.cluster, "shop_web").read("/program")


def kept_list(machine, image):
    """Return the path of the file that names the blobs of a manager's copy of `image`."""
    return machine.config.state_dir / "images/shared/kept" / image.rpartition(":")[2]


@contextlib.asynccontextmanager
async def new_project(dockerfile, **size):
    async with simulated_cluster(**size) as cluster:
        yield Project(cluster, dockerfile)


@pytest.mark.parametrize(("other", "managers"), [("other manager", 2), ("role", 1)])
async def test_no_cache_lasts_through_releases_with_another_cache(other, managers):
    numbers = itertools.count()

    async def release(sender, flags=""):
        project.write("page", str(next(numbers)))
        await project.deploy(flags, by=sender)
        return project.program()

    async with new_project(f"{TWO_STAGES}COPY page /\n", managers=managers) as project:
        old = await release(other)
        renewed = await release("admin", "--no-cache")
        assert await release("admin") == renewed
        renewed_too = await release(other)
        assert old not in (renewed, renewed_too)
        assert [await release("admin"), await release(other)] == [renewed, renewed_too]


@pytest.mark.parametrize(("first", "second"), [("admin",) * 2, ("admin", "role"), ("role",) * 2])
async def test_a_build_without_a_cache_takes_steps_from_a_deployed_image_that_it_can_trust(
    first, second
):
    async with new_project(ONE_STAGE) as project:
        await project.deploy(by=first)
        image = project.image()
        program = project.program()
        await project.prune()
        project.write("Dockerfile", f"{ONE_STAGE}ENV RELEASE=2\n")
        await project.deploy(by=second)
        assert project.image() != image
        assert project.program() == program


async def test_a_roles_layers_do_not_reach_another_stack():
    async with new_project(ONE_STAGE) as project:
        await project.deploy(by="role")
        of_role = project.program()
        project.write("Dockerfile", f"{ONE_STAGE}ENV RELEASE=2\n")
        await project.deploy()
        project.write("Dockerfile", ONE_STAGE)
        await deploy(project.cluster, "blog", project.services)
        assert only_process(project.cluster, "blog_web").read("/program") != of_role


@pytest.mark.parametrize("arguments", [[], ["SOURCE_DATE_EPOCH=1700000000"]])
async def test_a_file_that_is_not_copied_replaces_no_task_whoever_deploys(arguments):
    async with new_project(WITHOUT_RUN if arguments else ONE_STAGE, managers=2) as project:
        project.web["build"] = {"context": "web", "args": arguments}
        await project.deploy(by="role")
        template = project.template()
        for number, sender in enumerate(["admin", "role", "other manager", "admin"]):
            project.write("notes.txt", str(number))
            assert "built in" in await project.deploy(by=sender)
            assert project.template() == template


@pytest.mark.parametrize("changes_a_file", [True, False])
async def test_an_admins_deployment_gives_a_roles_image_to_no_further_service(changes_a_file):
    async with new_project(ONE_STAGE) as project:
        await project.deploy(by="role")
        roles_digest = project.image().partition("@")[2]
        project.services["worker"] = IDLE_WORKER
        if changes_a_file:
            project.write("notes.txt", "not in the image")
        await project.deploy()
        assert project.image("worker") == project.image().replace("_web@", "_worker@")
        assert not project.image("worker").endswith(roles_digest)


@pytest.mark.parametrize(
    ("first", "second"), [("admin", "other manager"), ("admin",) * 2, ("role",) * 2]
)
async def test_a_new_service_with_the_same_build_replaces_no_task(first, second):
    dockerfile, managers = (TWO_STAGES, 1) if first == second else (ONE_STAGE, 2)
    async with new_project(dockerfile, managers=managers) as project:
        await project.deploy(by=first)
        template = project.template()
        project.services["worker"] = IDLE_WORKER
        await project.deploy(by=second)
        assert project.template() == template
        assert "sources are unchanged" in await project.deploy(by=first)


async def test_a_role_adds_a_service_with_the_build_of_a_privileged_one():
    async with new_project(TWO_STAGES) as project:
        project.web["cap_add"] = ["SYS_ADMIN"]
        await project.deploy()
        template = project.template()
        project.services["worker"] = IDLE_WORKER
        assert "sources are unchanged" in await project.deploy(by="role")
        project.write("source.txt", "changed")
        assert "admin" in await project.deploy(by="role", code=1)
        assert project.template() == template


async def test_a_rebuild_takes_a_new_base_image_that_has_the_same_steps():
    async with new_project("FROM shop-base AS base\nFROM base\nENV A=1\n") as project:
        project.write("Dockerfile.base", ONE_STAGE)
        programs = []
        for _ in range(2):
            await project.cluster.shoal("build --no-cache -f web/Dockerfile.base -t shop-base web")
            await project.deploy("--rebuild")
            programs.append(project.program())
        assert programs[0] != programs[1]


@pytest.mark.parametrize(
    ("platforms", "first_file"),
    [
        ("linux/s390x linux/OWN", "$TARGETARCH"),
        ("linux/OWN linux/s390x", "$TARGETARCH"),
        ("linux/OWN linux/s390x", "same"),
    ],
)
async def test_a_rebuild_after_no_cache_gives_the_same_image(platforms, first_file):
    async with new_project(WITHOUT_RUN.replace("$TARGETARCH", first_file)) as project:
        names = platforms.replace("OWN", architecture()).split()
        project.web["build"] = {"context": "web", "platforms": names}
        await project.deploy("--no-cache")
        image = project.image()
        for _ in range(2):  # the second time, the manager has the image under its shared name
            await project.deploy("--rebuild")
            assert project.image() == image


async def test_a_deployment_waits_for_a_leader_after_its_build():
    def lose_quorum_during_step(process):
        project.run_step(process)
        if not process.task_id:
            peer = project.cluster["m2"]
            peer.cut_off()
            asyncio.get_running_loop().call_later(3 * READ_WAIT_S, peer.reconnect)

    async with new_project(ONE_STAGE, managers=2) as project:
        project.cluster.on_start = lose_quorum_during_step
        await project.deploy()
        assert project.program().startswith("first ")


async def test_a_rollback_finds_its_image_after_a_prune_and_the_builders_death():
    async with new_project(TWO_STAGES, managers=3, workers=1) as project:
        cluster = project.cluster
        project.web["deploy"] |= {
            "replicas": 0,
            "placement": {"constraints": ["node.role==worker"]},
        }
        await project.deploy(by="other manager")
        first = project.image()
        project.write("source.txt", "changed")
        await project.deploy(by="other manager")
        cluster["m2"].power_off()
        for name in ("m1", "m3", "w1"):
            await project.prune(name)
        await cluster.shoal("service rollback --detach shop_web")
        await cluster.shoal("service scale --detach shop_web=1")
        await cluster.until(cluster.running, 90)
        assert project.image() == first
        assert project.program().startswith("first ")
        await cluster.shoal("node promote w1")
        await cluster.until(kept_list(cluster["w1"], first).exists, 90)


async def test_a_deployment_needs_room_on_a_majority_of_managers(monkeypatch):
    def read_disk_space(_):
        machine = current_machine()
        return disk_space.DiskSpace(machine.disk, machine.disk_available, 10**6, 10**6)

    async with new_project(WITHOUT_RUN, managers=3) as project:
        cluster = project.cluster
        project.web["deploy"]["replicas"] = 0
        monkeypatch.setattr(reserve_guard, "disk_space", Mock(read_disk_space=read_disk_space))
        first, second, third = cluster.machines
        second.disk_available = third.disk_available = 0
        assert "only 1 of 3 managers have the image" in await project.deploy(code=1)
        assert not services(cluster)
        second.disk_available = first.disk_available
        await project.deploy()
        assert not kept_list(third, project.image()).exists()
        third.disk_available = first.disk_available
        await cluster.until(kept_list(third, project.image()).exists, 90)


async def test_an_altered_copy_is_replaced_and_a_lost_image_is_built_again():
    def alter(machine):
        kept = kept_list(machine, project.image())
        layer = kept.parent.with_name("blobs") / kept.read_text().split()[-1]
        layer.write_bytes(b"altered")
        return layer

    async with new_project(WITHOUT_RUN, managers=2) as project:
        project.web["deploy"]["replicas"] = 0
        await project.deploy()
        await project.prune()
        layer = alter(project.cluster["m1"])
        assert "sources are unchanged" in await project.deploy()
        assert layer.read_bytes() != b"altered"
        for machine in project.cluster.machines:
            alter(machine)
        assert "built in" in await project.deploy()


async def test_a_shared_image_stays_while_it_is_named_and_then_goes():
    async def kept_much_later(*images):
        for image in images:
            os.utime(kept_list(cluster["m1"], image), (1, 1))
        await asyncio.sleep(CHECK_S + 10)
        return [image for image in images if kept_list(cluster["m1"], image).exists()]

    async with new_project(WITHOUT_RUN) as project:
        cluster = project.cluster
        project.web["deploy"]["replicas"] = 0
        await project.deploy()
        built = project.image()
        project.write("source.txt", "unused")
        await cluster.shoal("build --tag tool:1 web")
        unused = (await cluster.shoal("image share tool:1")).stdout.strip()
        assert await kept_much_later(built, unused) == [built]
        await cluster.shoal("stack rm shop")
        assert await kept_much_later(built) == []
        await output_of(cluster, f"image inspect {built}", code=1)
        await cluster.shoal("image inspect tool:1")


async def test_a_leader_may_be_missing_at_any_request_of_a_deployment(monkeypatch):
    send = Connection.request
    attempts = collections.Counter()

    def refuse_once(connection, method, url, *arguments):
        attempts[method, url] += 1
        if attempts[method, url] % 2:
            return read_response(Mock(makefile=lambda _: io.BytesIO(REFUSAL)), method)
        return send(connection, method, url, *arguments)

    async with new_project(WITHOUT_RUN) as project:
        cluster = project.cluster
        project.web["environment"] = {"WORD": "$WORD"}
        cluster.write({".env": "WORD=first"})
        monkeypatch.setattr(Connection, "request", refuse_once)
        assert "built in" in await project.deploy()
        assert "Nothing differs" in await output_of(cluster, "stack plan shop")
        await cluster.shoal("stack env set shop WORD=second")
        assert project.template().container_spec.env == ("WORD=second",)
        await cluster.shoal("stack rollback --to=1 shop")
        assert project.template().container_spec.env == ("WORD=first",)


async def test_a_deployment_whose_build_is_killed_says_why_and_changes_nothing():
    def kill_step(process):
        process.program = dataclasses.replace(JOB, exit_code=137)

    async with new_project(ONE_STAGE) as project:
        project.cluster.on_start = kill_step
        assert "non-zero code: 137" in await project.deploy(code=1)
        assert not services(project.cluster)
