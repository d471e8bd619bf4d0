"""Deploys stacks with `build:`, and checks which steps run again and which tasks are replaced."""

import asyncio
import contextlib
import itertools

import pytest

from lab.images import architecture
from node.api.cluster.leader_routing import READ_WAIT_S
from tests.sim.cluster.steps import JOB, deploy, deploy_role
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, services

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
        kept = cluster["w1"].config.state_dir / "images/shared/kept" / first.rpartition(":")[2]
        await cluster.until(kept.exists, 90)
