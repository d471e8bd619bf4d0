"""Runs the recipes deploy-from-ci, follow-tag and follow-git of examples/, on one stack.

m1 is the manager, and has a registry and a git server. The jobs run on the worker m2.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.integration.machine_network import is_open
from tests.support import registry as registries
from tests.support.paths import ROOT
from tests.support.registry import TestImage, layer

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not registries.BINARY, reason="docker-registry is missing"),
    pytest.mark.skipif(not shutil.which("git"), reason="git is missing"),
]
SETTINGS = {"insecure_registries": ["192.168.0.0/16"]}
EXAMPLES = ROOT / "examples"
SHOAL = f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} -m cli.main "$@"\n'
SHOP = """
services:
  web:
    image: {image}
    healthcheck: {{test: [CMD, test, -e, /healthy], interval: 200ms, retries: 1}}
    deploy:
      update_config: {{order: start-first, failure_action: rollback, monitor: 1ms}}
      rollback_config: {{order: start-first, monitor: 1ms}}
"""
Done = subprocess.CompletedProcess[str]


class Site:
    """The cluster, with the registry and the repository from which the stack shop comes."""

    def __init__(self, cluster: Cluster, home: Path, registry: registries.Registry) -> None:
        self.manager, self.home, self._registry = cluster.machines[0], home, registry
        self.repository = home / "git/shop"
        self.repository.mkdir(parents=True)
        (home / "shoal").write_text(SHOAL)
        (home / "shoal").chmod(0o755)
        self.git("init", "-b", "main")

    def run(self, *argv: str, **variables: str) -> Done:
        """Run a program on m1."""
        env = {"PATH": f"{self.home}:{os.environ['PATH']}", "HOME": str(self.home)}
        env |= {"SHOAL_HOST": self.manager.host} | variables
        line = self.manager.enter(argv)
        return subprocess.run(line, env=env, capture_output=True, text=True, check=False)

    def must(self, *argv: str, **variables: str) -> str:
        done = self.run(*argv, **variables)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def git(self, *argv: str) -> None:
        author = "-c", "user.name=test", "-c", "user.email=test@example.com"
        self.must("git", "-C", str(self.repository), *author, *argv)

    def image(self, tag: str) -> str:
        return f"{self.manager.ip}:5000/web:{tag}"

    def push(self, tag: str, version: str, *, healthy: bool = True) -> str:
        """Push an image, and return the name by which a service runs it."""
        files = layer({"healthy" if healthy else "broken": version.encode()})
        settings = {"Cmd": ["/bin/sleep", "9999"], "Env": [images.PATH], "StopSignal": "SIGKILL"}
        made = TestImage(images.base_layer(), files, architecture=images.architecture(), **settings)
        self._registry.push(made, "web", tag)
        return f"{self.image(tag)}@{registries.digest(made.manifest)}"

    def write(self, tag: str) -> str:
        """Commit the compose file of shop, an empty one without `tag`. Return its path."""
        path = self.repository / "compose.yaml"
        path.write_text(SHOP.format(image=self.image(tag)) if tag else "")
        self.git("add", ".")
        self.git("commit", "--allow-empty", "-m", f"Use {tag}")
        return str(path)

    def deploy(self, tag: str) -> None:
        self.push(tag, "first")
        self.must("shoal", "stack", "deploy", "-f", self.write(tag), "shop")

    def serving(self) -> tuple[str, str]:
        """Return the id and the image of the task that serves, after any rollback has ended."""
        api = self.manager.api

        def state() -> str:
            return str(api.get("/services/shop_web").get("UpdateStatus", {}).get("State", ""))

        wait_until(lambda: state() not in ("updating", "rollback_started"), "the update ends", 60)
        wanted = json.dumps({"service": ["shop_web"], "desired-state": ["running"]})
        [task] = api.get("/tasks", filters=wanted)
        assert task["Status"]["State"] == "running"
        return task["ID"], task["Spec"]["ContainerSpec"]["Image"]

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        before = self.serving(), self.manager.api.get("/services/shop_web/history")
        yield
        assert (self.serving(), self.manager.api.get("/services/shop_web/history")) == before

    def install(self, recipe: str, **variables: str) -> None:
        """Deploy a recipe. Its image is a stand-in, which gets this computer's shoal and git."""
        paths = {"/usr", "/lib", "/lib64", str(ROOT), sys.prefix, sys.base_prefix}
        mounts = [f"{at}:{at}:ro" for at in sorted(paths) if Path(at).exists()]
        job = {
            "image": "busybox",
            "pull_policy": "missing",  # or the recipe's Dockerfile would be built
            "volumes": [*mounts, f"{self.home}/shoal:/bin/shoal:ro"],
            "deploy": {"placement": {"constraints": ["node.role==worker"]}},
        }
        lab = self.home / "lab.yaml"
        lab.write_text(json.dumps({"services": {"job": job}}))
        files = "-f", str(EXAMPLES / recipe / "compose.yaml"), "-f", str(lab)
        never = "0 0 29 2 *"
        deploy = "shoal", "stack", "deploy", "--resolve-image=never", *files, recipe
        self.must(*deploy, STACK="shop", SCHEDULE=never, **variables)

    def job(self, recipe: str, failure: str = "") -> None:
        """Run a recipe's job. It must succeed, or else print `failure`, and `why` must show it."""
        name = f"{recipe}_job"
        done = self.run("shoal", "service", "update", "--quiet", "--force", name)
        assert done.returncode == (1 if failure else 0), done.stderr
        assert failure in done.stderr
        problems = [one["Text"] for one in self.manager.api.get("/shoal/problems", service=name)]
        assert problems == (["its last run has failed"] if failure else [])


@contextlib.contextmanager
def server(machine: Machine, port: int, *argv: str) -> Iterator[None]:
    """Run a program on `machine` within this context."""
    # The process of `enter` is only the program's parent.
    script = '"$@" & read -r _; kill $!; wait'
    line = machine.enter(["sh", "-c", script, "sh", *argv])
    with subprocess.Popen(line, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL):
        wait_until(lambda: is_open(machine, port), f"{argv[0]} answers", 30)
        yield


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    home = tmp_path_factory.mktemp("recipes")
    cluster.up(2, managers=1)
    cluster.load(images.busybox(home / "busybox.tar"))
    manager = cluster.machines[0]
    # The tests push to a registry on loopback. A second one serves its files to the lab.
    with registries.running(home) as registry:
        config = json.loads((home / "config.yml").read_text())
        config["http"]["addr"] = f"{manager.ip}:5000"
        (home / "lab.yml").write_text(json.dumps(config))
        with server(manager, 5000, str(registries.BINARY), "serve", str(home / "lab.yml")):
            yield Site(cluster, home, registry)


def test_deploy_from_ci(site: Site) -> None:
    out = site.home / "ci"
    site.must("shoal", "access", "add", "ci", "--role=deploy", "--stack=shop", f"--out={out}")
    wait_until(lambda: is_open(site.manager, 2376), "the manager accepts certificates", 30)
    secrets = {f"SHOAL_{n.upper()}": (out / f"{n}.pem").read_text() for n in ("ca", "cert", "key")}

    def pipeline(tag: str, failure: str = "") -> None:
        script, host = EXAMPLES / "deploy-from-ci/deploy.sh", f"tcp://{site.manager.ip}:2376"
        done = site.run(str(script), "shop", "-f", site.write(tag), SHOAL_HOST=host, **secrets)
        assert done.returncode == (1 if failure else 0), done.stderr
        assert failure in done.stderr

    good = site.push("1", "1")
    pipeline("1")
    first = site.serving()
    assert first[1] == good
    with site.unchanged():
        pipeline("1")
        pipeline("", "services: there is none")
        pipeline("missing", "nothing was changed")
    site.push("2", "2", healthy=False)
    pipeline("2", "rollback")
    assert site.serving() == first
    pipeline("1")  # the rollback before is no failure of this run


def test_follow_a_tag(site: Site) -> None:
    site.deploy("stable")
    site.install("follow-tag", SERVICES="shop_web")
    with site.unchanged():
        site.job("follow-tag")
    new = site.push("stable", "second")
    site.job("follow-tag")
    updated = site.serving()
    assert updated[1] == new
    site.push("stable", "third", healthy=False)
    site.job("follow-tag", "rollback")
    assert site.serving() == updated
    with site.unchanged():
        site.job("follow-tag", "was rolled back")
        shutil.rmtree(site.home / "data/docker/registry/v2/repositories/web/_manifests/tags/stable")
        site.job("follow-tag", "nothing was changed")
    assert "follow-tag_job" in site.run("shoal", "why").stdout


@pytest.mark.release_check
def test_follow_a_repository(site: Site) -> None:
    site.deploy("1")
    ip = site.manager.ip
    site.install("follow-git", REPOSITORY=f"git://{ip}/shop")
    with site.unchanged():
        site.job("follow-git", "unable to connect")
    daemon = f"{site.must('git', '--exec-path').strip()}/git-daemon"
    options = "--export-all", f"--listen={ip}", f"--base-path={site.repository.parent}"
    with server(site.manager, 9418, daemon, *options):
        with site.unchanged():
            site.job("follow-git")
            site.write("")
            site.job("follow-git", "services: there is none")
            site.write("late")
            site.job("follow-git", "nothing was changed")
        late = site.push("late", "late")
        site.job("follow-git")
        updated = site.serving()
        assert updated[1] == late
        site.push("broken", "broken", healthy=False)
        site.write("broken")
        site.job("follow-git", "rollback")
        assert site.serving() == updated
        with site.unchanged():
            site.job("follow-git", "has failed before")
