"""Deploys stacks with `build:` on three managers and a worker, which reach no registry."""

import contextlib
import functools
import hashlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from node.api.cluster.leader_routing import READ_WAIT_S
from tests.integration.machine_network import is_open
from tests.integration.stacks.local_ssh import PROGRAM, SSH
from tests.support.fakes.leaderless_proxy import refusing_each_request_once
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

# No two runs of the first stage give the same file, as with most compilers.
DOCKERFILE = """
FROM scratch AS base
COPY busybox /bin/sh
COPY busybox /bin/sleep
FROM base AS compile
COPY source.txt /
RUN read word </source.txt; read id </proc/sys/kernel/random/uuid; echo "$word $id" >/program
FROM base
COPY --from=compile /program /
STOPSIGNAL SIGKILL
CMD ["/bin/sleep", "1000"]
"""
ONE_STAGE = DOCKERFILE.replace("FROM base\nCOPY --from=compile /program /\n", "")
# As with a real base image, the platforms have different first layers, and so share no cached step.
WITHOUT_RUN = """
FROM scratch
ARG TARGETARCH
COPY source.txt /$TARGETARCH
COPY busybox /bin/sleep
STOPSIGNAL SIGKILL
CMD ["/bin/sleep", "1000"]
"""
COMPOSE = """
services:
  web:
    build: web
    deploy:
      placement: {constraints: [node.role==worker]}
      update_config: {monitor: 1ms}
      rollback_config: {monitor: 1ms}
      restart_policy: {delay: 200ms}
"""


class Project:
    """A directory with a compose file, and the stack `name` that is deployed from it."""

    def __init__(self, lab: Cluster, directory: Path, name: str) -> None:
        self.lab, self.directory, self.name, self.service = lab, directory, name, f"{name}_web"
        self.via = lab.machines[0]
        self.write("compose.yaml", COMPOSE)
        self.write("web/Dockerfile", DOCKERFILE)
        self.write("web/source.txt", f"{name}-1\n")
        shutil.copy(shutil.which("busybox") or "", directory / "web/busybox")
        for program, text in (("ssh", SSH), ("shoal", PROGRAM)):
            self.write(f"bin/{program}", text).chmod(0o755)

    def write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def start(self, *arguments: str, host: str = "") -> subprocess.Popen[str]:
        variables = {
            "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
            "HOME": str(self.directory),
            "PYTHONPATH": str(ROOT),
            "SHOAL_HOST": host or self.via.host,
        }
        command = [sys.executable, "-m", "cli.main", *arguments]
        if host.startswith("tcp://"):
            variables |= {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": f"{self.directory}/ci"}
            command = self.lab.switch.enter(command, self.directory)
        return subprocess.Popen(
            command,
            cwd=self.directory,
            env=variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def shoal(self, *arguments: str, code: int = 0, host: str = "") -> str:
        with self.start(*arguments, host=host) as process:
            try:
                output = process.communicate(timeout=120 * patience())[0]
            finally:
                process.kill()
        assert process.returncode == code, output
        return output

    def deploy(self, *options: str, code: int = 0, host: str = "") -> str:
        return self.shoal("stack", "deploy", "-d", *options, self.name, code=code, host=host)

    def add_deploy_role(self) -> str:
        """Return the host at which commands have the role deploy."""
        self.shoal("access", "add", self.name, "--role=deploy", f"--stack={self.name}", "--out=ci")
        wait_until(lambda: is_open(self.via, 2376), "the manager accepts certificates", 30)
        return f"tcp://{self.via.ip}:2376"

    def inspect(self) -> dict[str, Any]:
        return self.via.api.get(f"/services/{self.service}")

    def image(self) -> str:
        return self.inspect()["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]

    def wait_running(self, count: int = 1) -> list[dict[str, Any]]:
        """Wait until `count` tasks of the present image run, and no others."""
        image, tasks = self.image(), []

        def is_done() -> bool:
            every = self.via.api.get("/tasks", filters={"service": [self.service]})
            tasks[:] = [task for task in every if task["Status"]["State"] == "running"]
            return [task["Spec"]["ContainerSpec"]["Image"] for task in tasks] == [image] * count

        wait_until(is_done, f"{count} tasks of {image} run", 90, 0.1)
        return tasks

    def program(self) -> str:
        """Return the file that the build has made, from the container of the only task."""
        [task] = self.wait_running()
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        script = "read line </program; echo $line"
        return self.shoal("exec", container, "/bin/sh", "-c", script, host=self.worker.host)

    @property
    def worker(self) -> Machine:
        return self.lab.machines[3]

    def holders(self, image: str) -> list[Machine]:
        return [machine for machine in self.lab.machines if kept(machine, image).exists()]

    def wait_held_by_all(self, image: str) -> None:
        managers = self.lab.machines[:3]
        wait_until(lambda: self.holders(image) == managers, "all managers have the image", 90)

    def wait_checked(self) -> None:
        """Wait until each manager has checked the images that are needed now, and removed old ones.

        An old entry shows the end of a pass. The first pass may have begun before this call.
        """
        entries = [kept(machine, "f" * 64) for machine in self.lab.machines[:3]]
        mode = {"Replicated": {"Replicas": 0}}
        idle = {"TaskTemplate": {"ContainerSpec": {"Image": "none"}}, "Mode": mode}

        def is_done() -> bool:
            news = self.via.api.post("/services/create", idle)
            self.via.api.delete(f"/services/{news['ID']}")
            return not any(path.exists() for path in entries)

        for _ in range(2):
            for path in entries:
                path.touch()
                os.utime(path, (1, 1))
            wait_until(is_done, "the managers look at their images", 90, 0.3)


def shared(machine: Machine) -> Path:
    return machine.state_dir / "images/shared"


def kept(machine: Machine, image: str) -> Path:
    return shared(machine) / "kept" / image.rpartition(":")[2]


def prune(machine: Machine) -> None:
    machine.api.post("/images/prune", filters={"dangling": ["false"]})
    machine.api.post("/build/prune", all=1)


@contextlib.contextmanager
def mounted(machine: Machine, target: Path | str, *what: str) -> Iterator[None]:
    """Mount something in the machine's own mount namespace."""
    machine.exec("mount", *what, str(target))
    try:
        yield
    finally:
        machine.exec("umount", "--lazy", str(target))


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    cluster.up(4, managers=3)
    return cluster


@pytest.fixture
def project(lab: Cluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Project]:
    name = "s" + hashlib.sha256(request.node.name.encode()).hexdigest()[:6]
    yield (made := Project(lab, tmp_path, name))
    for service in made.via.api.get("/services"):
        made.via.api.delete(f"/services/{service['ID']}")
    wait_until(lambda: not made.worker.api.get("/containers/json", all=1), "tasks are gone", 60)
    for machine in lab.machines:
        assert "Traceback" not in machine.log.read_text()


def test_only_changed_sources_replace_tasks_whichever_manager_is_asked(project: Project) -> None:
    leader = project.lab.leader()
    follower = next(machine for machine in project.lab.machines if machine is not leader)
    check = 'RUN --mount=type=secret,id=key read key </run/secrets/key; [ "$key" = "$WORD" ]'
    project.write("web/Dockerfile", DOCKERFILE.replace("RUN", f"ARG WORD\n{check}\nRUN"))
    build = "{context: web, args: [WORD=sesame], secrets: [key]}"
    secrets = "secrets: {key: {file: key.txt}}"
    project.write("compose.yaml", COMPOSE.replace("build: web", f"build: {build}") + secrets)
    project.write("key.txt", "sesame\n")
    assert "to-be-built" not in project.deploy(host=f"ssh://m{follower.api.path}")
    image, first = project.image(), project.program()
    assert image.startswith(f"shoal.invalid/{project.service}@sha256:")
    assert first.startswith(f"{project.name}-1 ")
    assert project.via.api.get("/secrets") == []
    platforms = project.inspect()["Spec"]["TaskTemplate"]["Placement"]["Platforms"]
    assert platforms == [{"Architecture": images.architecture(), "OS": "linux"}]

    project.via, before = leader, project.inspect()["Spec"]
    os.utime(project.directory / "web/source.txt", (1, 1))  # as in another checkout
    assert "Nothing differs" in project.deploy()
    project.write("web/source.txt", "changed\n")
    assert "(build)" in project.shoal("stack", "plan", project.name)
    assert project.inspect()["Spec"] == before
    project.deploy()
    assert project.program().startswith("changed ")
    template = project.inspect()["Spec"]["TaskTemplate"]
    project.write("web/notes.txt", "not in the image")
    assert "built in" in project.deploy()
    assert project.inspect()["Spec"]["TaskTemplate"] == template
    image = project.image()
    project.deploy("--no-cache")
    assert project.image() != image


@pytest.mark.parametrize("other", ["manager", "role"])
@pytest.mark.release_check
def test_no_cache_lasts_through_releases_with_another_cache(project: Project, other: str) -> None:
    project.write("web/Dockerfile", f"{DOCKERFILE}COPY page /\n")
    first = project.via.host
    second = project.add_deploy_role() if other == "role" else project.lab.machines[1].host
    numbers = itertools.count()

    def release(host: str, *options: str) -> str:
        project.write("web/page", str(next(numbers)))
        project.deploy(*options, host=host)
        return project.program()

    old = release(second)
    renewed = release(first, "--no-cache")
    assert release(first) == renewed
    renewed_too = release(second)
    assert old not in (renewed, renewed_too)
    assert [release(first), release(second)] == [renewed, renewed_too]


@pytest.mark.parametrize("stage", ["step", "cache mount"])
@pytest.mark.release_check
def test_a_roles_layers_do_not_reach_another_stack(project: Project, stage: str) -> None:
    """The role's build stands for one with a forged history: no other gives the same file."""
    prune(project.via)  # or the admins' cache has the first steps, with other timestamps
    project.write("web/Dockerfile", ONE_STAGE)
    project.deploy(host=project.add_deploy_role())
    of_role = project.program()
    leaves = "RUN --mount=type=cache,target=/cache read line </program; echo $line >/cache/left\n"
    project.write("web/Dockerfile", ONE_STAGE + leaves)
    project.deploy()

    other = Project(project.lab, project.directory / "other", f"other{project.name}")
    takes = "RUN --mount=type=cache,target=/cache read line </cache/left; echo $line >/program\n"
    other.write("web/Dockerfile", ONE_STAGE + (takes if stage == "cache mount" else ""))
    other.write("web/source.txt", (project.directory / "web/source.txt").read_text())
    other.deploy()
    assert other.program().startswith(f"{project.name}-1 ")
    assert other.program() != of_role


@pytest.mark.parametrize(("first", "second"), [("admin",) * 2, ("admin", "role"), ("role",) * 2])
@pytest.mark.release_check
def test_a_build_without_a_cache_takes_steps_from_a_deployed_image_that_it_can_trust(
    project: Project, first: str, second: str
) -> None:
    hosts = {"admin": project.via.host, "role": project.add_deploy_role()}
    project.write("web/Dockerfile", ONE_STAGE)
    project.deploy(host=hosts[first])
    image, program = project.image(), project.program()
    prune(project.via)
    project.write("web/Dockerfile", f"{ONE_STAGE}ENV RELEASE=2\n")
    project.deploy(host=hosts[second])
    assert project.image() != image
    assert project.program() == program


@pytest.mark.parametrize("arguments", ["[]", "[SOURCE_DATE_EPOCH=1700000000]"])
@pytest.mark.release_check
def test_a_file_that_is_not_copied_replaces_no_task_whoever_deploys(
    project: Project, arguments: str
) -> None:
    role, admin = project.add_deploy_role(), project.via.host
    build = f"build: {{context: web, args: {arguments}}}"
    project.write("compose.yaml", COMPOSE.replace("build: web", build))
    project.write("web/Dockerfile", ONE_STAGE if arguments == "[]" else WITHOUT_RUN)
    project.deploy(host=role)
    template = project.inspect()["Spec"]["TaskTemplate"]
    for number, host in enumerate([admin, role, project.lab.machines[1].host, admin]):
        project.write("web/notes.txt", str(number))
        assert "built in" in project.deploy(host=host)
        assert project.inspect()["Spec"]["TaskTemplate"] == template


@pytest.mark.parametrize("changes_a_file", [True, False])
@pytest.mark.release_check
def test_an_admins_deployment_gives_a_roles_image_to_no_further_service(
    project: Project, changes_a_file: bool
) -> None:
    project.write("web/Dockerfile", ONE_STAGE)
    project.deploy(host=project.add_deploy_role())
    of_role = project.image().partition("@")[2]
    project.write("compose.yaml", f"{COMPOSE}  worker: {{build: web, deploy: {{replicas: 0}}}}")
    if changes_a_file:
        project.write("web/notes.txt", "not in the image")
    project.deploy()
    worker = project.via.api.get(f"/services/{project.name}_worker")
    image = worker["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    assert image == project.image().replace("_web@", "_worker@")
    assert not image.endswith(of_role)


@pytest.mark.parametrize("other", ["same cache", "role", "other manager"])
@pytest.mark.release_check
def test_a_new_service_with_the_same_build_replaces_no_task(project: Project, other: str) -> None:
    first = project.add_deploy_role() if other == "role" else project.via.host
    second = project.lab.machines[1].host if other == "other manager" else first
    project.write("web/Dockerfile", ONE_STAGE if other == "other manager" else DOCKERFILE)
    project.deploy(host=first)
    template = project.inspect()["Spec"]["TaskTemplate"]
    project.write("compose.yaml", f"{COMPOSE}  worker: {{build: web, deploy: {{replicas: 0}}}}")
    project.deploy(host=second)
    assert project.inspect()["Spec"]["TaskTemplate"] == template
    assert "sources are unchanged" in project.deploy(host=first)


@pytest.mark.release_check
def test_a_role_adds_a_service_with_the_build_of_a_privileged_one(project: Project) -> None:
    privileged = f"{COMPOSE}    cap_add: [SYS_ADMIN]\n"
    project.write("compose.yaml", privileged)
    project.deploy()
    template = project.inspect()["Spec"]["TaskTemplate"]
    role = project.add_deploy_role()
    project.write("compose.yaml", f"{privileged}  worker: {{build: web, deploy: {{replicas: 0}}}}")
    assert "sources are unchanged" in project.deploy(host=role)
    project.write("web/source.txt", "changed\n")
    assert "admin" in project.deploy(host=role, code=1)
    assert project.inspect()["Spec"]["TaskTemplate"] == template


@pytest.mark.release_check
def test_a_rebuild_takes_a_new_base_image_that_has_the_same_steps(project: Project) -> None:
    project.write("web/Dockerfile", f"FROM {project.name}-base AS base\nFROM base\nENV A=1\n")
    project.write("web/Dockerfile.base", ONE_STAGE)
    base = ["-f", "web/Dockerfile.base", "-t", f"{project.name}-base", "web"]
    programs = []
    for _ in range(2):
        project.shoal("build", "--no-cache", *base)
        project.deploy("--rebuild")
        programs.append(project.program())
    assert programs[0] != programs[1]


@pytest.mark.parametrize(
    ("platforms", "first_file"),
    [
        ("linux/s390x, linux/OWN", "$TARGETARCH"),
        ("linux/OWN, linux/s390x", "$TARGETARCH"),
        ("linux/OWN, linux/s390x", "same"),
    ],
)
@pytest.mark.release_check
def test_a_rebuild_after_no_cache_gives_the_same_image(
    project: Project, platforms: str, first_file: str
) -> None:
    build = f"{{context: web, platforms: [{platforms.replace('OWN', images.architecture())}]}}"
    project.write("compose.yaml", COMPOSE.replace("build: web", f"build: {build}"))
    project.write("web/Dockerfile", WITHOUT_RUN.replace("$TARGETARCH", first_file))
    project.deploy("--no-cache")
    image = project.image()
    for _ in range(2):  # the second time, the manager's store has the image under its shared name
        project.deploy("--rebuild")
        assert project.image() == image


@pytest.mark.release_check
def test_a_new_image_under_the_deployed_name_is_taken_with_a_way_back(project: Project) -> None:
    text = COMPOSE.replace("build: web", "image: own\n    pull_policy: never")
    project.write("compose.yaml", text.replace("role==worker", f"hostname=={project.via.name}"))
    project.shoal("build", "-t", "own", "web")
    project.shoal("stack", "deploy", project.name)
    project.write("web/source.txt", "second\n")
    project.shoal("build", "-t", "own", "web")
    [note] = [line for line in project.deploy().splitlines() if "new image named own" in line]
    project.shoal("stack", "deploy", project.name)  # waits for the detached one
    read = ("stack", "exec", project.name, "web", "/bin/sh", "-c", "read x </program; echo $x")
    assert "second" in project.shoal(*read)
    assert "Nothing differs" in project.deploy()
    project.shoal(*note.partition(": shoal ")[2].split())
    project.shoal("stack", "deploy", project.name)
    assert "second" not in project.shoal(*read)


def test_a_build_that_fails_or_is_cancelled_changes_nothing(project: Project) -> None:
    project.deploy()
    before = project.inspect()["Spec"]
    project.write("web/source.txt", "changed\n")
    project.write("compose.yaml", f"{COMPOSE}  other: {{build: {{context: web, target: bad}}}}")

    def with_stage(command: str) -> None:
        stage = f"FROM base AS bad\nRUN {command}\nFROM base AS compile"
        project.write("web/Dockerfile", DOCKERFILE.replace("FROM base AS compile", stage))

    with_stage("echo no $((6 * 7)); exit 3")
    output = project.deploy("--quiet", code=1)
    assert "no 42" in output
    assert f"{project.name}_other: The command" in output

    def running() -> list[str]:
        return [each["Command"] for each in project.via.api.get("/containers/json")]

    with_stage("echo at 42; sleep 1000")
    with project.start("stack", "deploy", project.name) as process:
        wait_until(lambda: "at 42" in str(running()), "the slow step runs", 60)
        [container] = project.via.api.get("/containers/json")
        limits = project.via.api.get(f"/containers/{container['Id']}/json")["HostConfig"]
        process.send_signal(signal.SIGINT)
        assert process.wait() != 0
    assert 0 < limits["CpuShares"] < 1024
    wait_until(lambda: not project.via.api.get("/containers/json", all=1), "the build ends", 60)
    assert [service["Spec"] for service in project.via.api.get("/services")] == [before]


@pytest.mark.release_check
def test_a_deployment_waits_for_a_leader_after_its_build(project: Project) -> None:
    others = project.lab.machines[1:3]
    project.write("web/Dockerfile", f"{ONE_STAGE}RUN until [ -e /go ]; do sleep 0.1; done\n")

    def last_step() -> list[str]:
        containers = project.via.api.get("/containers/json")
        return [one["Id"] for one in containers if "/go" in one["Command"]]

    with project.start("stack", "deploy", "-d", project.name) as process:
        try:
            wait_until(lambda: bool(last_step()), "the last step runs", 60)
            project.lab.each(Machine.freeze, others)
            pid = project.via.api.get(f"/containers/{last_step()[0]}/json")["State"]["Pid"]
            project.via.exec("touch", f"/proc/{pid}/root/go")
            wait_until(lambda: not last_step(), "the last step ends", 60)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(2 * READ_WAIT_S)
        except BaseException:
            process.kill()
            raise
        finally:
            project.lab.each(Machine.thaw, others)
        output = process.communicate()[0]
    assert process.returncode == 0, output
    assert project.program().startswith(f"{project.name}-1 ")
    project.lab.wait_ready(4)


@pytest.mark.release_check
def test_a_leader_may_be_missing_at_any_request_of_a_deployment(project: Project) -> None:
    project.write("compose.yaml", f"{COMPOSE}    environment: {{WORD: $WORD}}\n")
    project.write(".env", "WORD=first\n")

    def word() -> list[str]:
        return project.inspect()["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"]

    with refusing_each_request_once(project.via.host) as proxy:
        shoal = functools.partial(project.shoal, "stack", host=proxy.host)
        assert "built in" in shoal("deploy", project.name)
        assert "Nothing differs" in shoal("plan", project.name)
        assert "sources are unchanged" in shoal("deploy", project.name)
        shoal("env", "set", project.name, "WORD=second")
        assert word() == ["WORD=second"]
        shoal("rollback", "--to=1", project.name)
        assert word() == ["WORD=first"]
    assert {"/build", "/shoal/images/share"} <= proxy.refused_paths
    history = project.via.api.get(f"/shoal/stacks/{project.name}/deployments")["Deployments"]
    assert [one["State"] for one in history] == ["succeeded"] * 3


@pytest.mark.release_check
def test_a_deployment_needs_room_on_a_majority_of_managers(project: Project) -> None:
    _, second, third, _ = project.lab.machines
    full = "-t", "tmpfs", "-o", "size=64k", "full"
    for machine in (second, third):
        shared(machine).mkdir(exist_ok=True)
    with mounted(third, shared(third), *full):
        with mounted(second, shared(second), *full):
            output = project.deploy(code=1)
        assert "only 1 of 3 managers have the image" in output
        assert "m2: no space left" in output
        assert project.via.api.get("/services") == []
        project.deploy()
        assert project.holders(project.image()) == project.lab.machines[:2]
    project.wait_held_by_all(project.image())


@pytest.mark.release_check
def test_altered_copies_are_passed_over_and_lost_images_are_built_again(project: Project) -> None:
    def alter(machines: list[Machine], source: str) -> Path:
        """Deploy an image, change its last layer on `machines`, and then start the first task."""
        project.write("web/source.txt", f"{source}\n")
        project.write("compose.yaml", COMPOSE.replace("deploy:", "deploy:\n      replicas: 0"))
        project.deploy()
        project.wait_held_by_all(project.image())
        project.wait_checked()
        layer = kept(project.via, project.image()).read_text().split()[-1]
        for path in (shared(machine) / "blobs" / layer for machine in machines):
            path.write_bytes(path.read_bytes().replace(source.encode(), b"forged"))
        project.shoal("service", "scale", "-d", f"{project.service}=1")
        project.write("compose.yaml", COMPOSE)
        return shared(project.via) / "blobs" / layer

    copy = alter(project.lab.machines[:2], "honest")
    assert project.program().startswith("honest ")
    assert "unchanged" in project.deploy()
    assert b"honest" in copy.read_bytes()

    alter(project.lab.machines[:3], "second")
    prune(project.via)
    wait_until(lambda: "deploy again" in why(project), "`shoal why` has the remedy", 90)
    assert "built in" in project.deploy()
    assert project.program().startswith("second ")


def why(project: Project) -> str:
    with project.start("why", project.service) as process:
        return process.communicate()[0]


@pytest.mark.release_check
def test_a_shared_image_stays_while_it_is_named_and_then_goes(project: Project) -> None:
    project.shoal("build", "-q", "-t", "tool:2", "web")
    name = project.shoal("image", "share", "tool:2").strip()
    assert name.startswith("shoal.invalid/tool:2@sha256:")
    assert len(project.holders(name)) >= 2
    project.write("compose.yaml", COMPOSE.replace("build: web", f"image: {name}"))
    assert "Warning" not in project.deploy()
    project.wait_running()
    project.write("compose.yaml", COMPOSE)
    project.write("web/source.txt", "changed\n")
    project.deploy()
    built = project.image()
    project.write("web/source.txt", "unused\n")
    project.shoal("build", "-q", "-t", "tool:3", "web")
    unused = project.shoal("image", "share", "tool:3").strip()
    project.wait_held_by_all(name)
    project.wait_checked()
    files = set(kept(project.via, name).read_text().split())

    def blobs_much_later() -> set[str]:
        for image in (name, built, unused):
            with contextlib.suppress(FileNotFoundError):
                os.utime(kept(project.via, image), (1, 1))
        project.wait_checked()
        return set(os.listdir(shared(project.via) / "blobs"))

    left = blobs_much_later()
    assert files <= left
    assert kept(project.via, unused).name not in left
    # Not only the service: the stack's deployments keep their images for rollbacks.
    project.via.api.delete(f"/shoal/stacks/{project.service.removesuffix('_web')}")
    wait_until(
        lambda: (
            kept(project.via, built).name not in blobs_much_later()
            and built not in json.dumps(project.via.api.get("/images/json"))
        ),
        "the stack's image is removed, also from the images of the node that built it",
        120,
    )
    assert project.via.api.get("/images/tool:3/json")


@pytest.mark.release_check
def test_a_rollback_finds_its_image_after_a_prune_and_the_builders_death(project: Project) -> None:
    builder = next(one for one in project.lab.machines if one is not project.lab.leader())
    project.via = builder
    project.write("compose.yaml", COMPOSE.replace("deploy:", "deploy:\n      replicas: 0"))
    project.deploy()
    first = project.image()
    project.write("web/source.txt", "changed\n")
    project.deploy()
    project.via = project.lab.leader()
    builder.kill()
    try:
        for machine in project.lab.machines:
            if machine is not builder:
                prune(machine)
        project.shoal("service", "rollback", "-d", project.service)
        project.shoal("service", "scale", "-d", f"{project.service}=1")
        assert project.image() == first
        assert project.program().startswith(f"{project.name}-1 ")
        project.shoal("node", "promote", project.worker.name)
        wait_until(lambda: project.worker in project.holders(first), "a new manager has it", 90)
    finally:
        builder.start_daemon()
