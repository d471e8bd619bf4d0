"""Deploys relative paths with roles, from the console, and from a directory that a node has."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from cli.client.client import Client
from cli.console import compose_deploy
from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

SHOAL = str(Path(sys.executable).with_name("shoal"))
IMAGE = "localhost:5999/box:1"  # no look-up of this name can leave the lab's machine
DEPLOY = ("stack", "deploy", "--resolve-image=never")


@pytest.fixture(scope="module")
def lab(cluster, tmp_path_factory):
    cluster.up(2, managers=1)
    cluster.load(images.busybox(tmp_path_factory.mktemp("images") / "busybox.tar"))
    for machine in cluster.machines:
        machine.api.post("/images/busybox/tag", repo=IMAGE.removesuffix(":1"), tag="1")
    return cluster


def shoal(lab, directory, *words, role=""):
    env = {"PATH": os.environ["PATH"], "DOCKER_HOST": lab.machines[0].host}
    if role:
        env["DOCKER_HOST"] = f"tcp://{lab.machines[0].ip}:2376"
        env |= {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(directory.parent / role)}
    command = lab.switch.enter([SHOAL, *words], directory)
    done = subprocess.run(command, env=env, input="", capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def write_project(directory, *volumes):
    web = {
        "image": IMAGE,
        "command": ["sleep", "9999"],
        "user": "1000",
        "stop_signal": "SIGKILL",
        "volumes": volumes,
        "deploy": {"update_config": {"monitor": "10ms"}},
    }
    directory.mkdir()
    (directory / "compose.yaml").write_text(json.dumps({"services": {"web": web}}))
    return directory


@pytest.mark.release_check
def test_files_and_data_survive_a_colleague_the_console_and_a_rollback(lab, tmp_path):
    ann = write_project(tmp_path / "ann", "./app.conf:/app.conf", "./data:/data", "./data/x:/x")
    for role in ("deploy", "view"):
        shoal(lab, ann, "access", "add", role, "--role", role, "--stack=shop", f"--out=../{role}")

    def inside(script):
        return shoal(lab, ann, "service", "exec", "shop_web", "sh", "-c", script)

    (ann / "app.conf").write_text("first-password ")
    assert "./data: volume shop_data" in shoal(lab, ann, *DEPLOY, "shop", role="deploy")
    inside("printf row >/x/table")
    bob = shutil.copytree(ann, tmp_path / "bob")
    assert "Nothing differs" in shoal(lab, bob, *DEPLOY, "shop", role="deploy")

    (bob / "app.conf").write_text("second-password ")
    (bob / "data").mkdir()
    (bob / "data/seed").write_text("seed ")
    shoal(lab, bob, *DEPLOY, "--path=./data=copy", "shop", role="deploy")
    run = ("stack", "run", "-T", "shop", "web", "cat", "/app.conf", "/x/table")
    assert shoal(lab, bob, *run, role="deploy") == "second-password row"

    source = shoal(lab, ann, "stack", "config", "shop", role="view")
    secrets = shoal(lab, ann, "secret", "ls", "-q", role="view").split()
    seen = shoal(lab, ann, "secret", "inspect", *secrets, role="view")
    assert not any(one["Spec"].get("Data") for one in json.loads(seen))
    assert "password" not in source + shoal(lab, ann, "service", "inspect", "shop_web", role="view")

    m1 = lab.machines[0]
    asyncio.run(
        compose_deploy.deploy(Client(m1.host), "shop", source.replace("9999", "9998"), "", 2)
    )
    wait_until(
        lambda: m1.api.get("/shoal/stacks/shop/deployments/3")["State"] == "succeeded",
        "the console's deployment runs",
        120,
    )
    assert inside("cat /app.conf /data/seed /data/x/table") == "second-password seed row"

    shoal(lab, ann, "stack", "rollback", "--to=1", "shop", role="deploy")
    assert inside("cat /app.conf /x/table; test ! -e /data/seed") == "first-password row"


@pytest.mark.release_check
def test_a_path_that_a_node_has_is_bound_from_every_checkout(lab, tmp_path):
    ann = write_project(tmp_path / "ann", "./data:/data", "./new:/new")
    lab.machines[1].exec("sh", "-c", f"mkdir -p {ann}/data; printf row >{ann}/data/table")
    shoal(lab, ann, *DEPLOY, "blog")
    bob = shutil.copytree(ann, tmp_path / "bob")
    plan = shoal(lab, bob, "stack", "plan", "--resolve-image=never", "blog")
    assert f"./data: bind mount of {ann}/data on m2" in plan
    assert "Nothing differs" in plan
    # The directory counts as data, unless pytest has put it below /tmp.
    shoal(lab, bob, *DEPLOY, "--path=./data=volume", "--accept-losses", "blog")
    assert shoal(lab, bob, "service", "exec", "blog_web", "ls", "/data") == ""
    shoal(lab, bob, "stack", "rollback", "blog")
    assert "Nothing differs" in shoal(lab, bob, *DEPLOY, "blog")
    assert shoal(lab, bob, "service", "exec", "blog_web", "cat", "/data/table") == "row"


@pytest.mark.release_check
def test_the_data_follows_a_new_name_of_the_service_and_its_path(lab, tmp_path):
    # The old task stops slowly, so a new one that did not wait would start before its last line.
    script = "trap 'sleep 2; echo stop >>/data/log; exit' TERM; echo start >>/data/log"
    before = write_project(tmp_path / "before", "./db:/data")
    service = json.loads((before / "compose.yaml").read_text())["services"]["web"]
    service |= {"command": ["sh", "-c", f"{script}; sleep 9999 & wait"], "stop_signal": "SIGTERM"}
    (before / "compose.yaml").write_text(json.dumps({"services": {"db": service}}))
    shoal(lab, before, *DEPLOY, "notes")

    after = write_project(tmp_path / "after")
    service |= {"volumes": ["rows:/data"]}
    renamed = {"services": {"store": service}, "volumes": {"rows": {}}}
    (after / "compose.yaml").write_text(json.dumps(renamed))
    with pytest.raises(AssertionError, match=r"add: --rename-volume \./db=rows"):
        shoal(lab, after, *DEPLOY, "notes")
    shoal(lab, after, *DEPLOY, "--rename-volume=./db=rows", "notes")
    log = shoal(lab, after, "service", "exec", "notes_store", "cat", "/data/log")
    assert log.split() == ["start", "stop", "start"]
    assert "Nothing differs" in shoal(lab, after, *DEPLOY, "notes")
