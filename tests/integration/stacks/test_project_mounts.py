"""Runs tasks with project mounts on two nodes, and looks at their files from the inside."""

import base64
import json
import shutil
import subprocess
import sys

import pytest

from common.model import project_mounts
from common.model.project_mounts import ConflictChoice, ProjectFile, ProjectMount
from lab import images
from lab.api import ApiError, wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]

SECOND = 10**9
IDLE = "trap exit TERM; sleep 999 & wait"


@pytest.fixture(scope="module")
def m1(cluster, tmp_path_factory):
    cluster.up(2, managers=1)
    cluster.load(images.busybox(tmp_path_factory.mktemp("images") / "busybox.tar"))
    return cluster.machines[0]


def shoal(machine, *arguments):
    command = [sys.executable, "-m", "cli.main", *arguments]
    env = machine.shell_environment()
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Stack:
    """A deployment, as the command would send it."""

    def __init__(self, machine, name):
        self.machine, self.name = machine, name
        self.services, self.secrets = {}, {}

    def service(self, name, *, order="stop-first", **container):
        defaults = {"Image": "busybox", "Command": ["sh", "-c", IDLE], "Mounts": [], "Secrets": []}
        self._container, self._mounts = defaults | container, []
        self.services[name] = {
            "Name": f"{self.name}_{name}",
            "TaskTemplate": {
                "ContainerSpec": self._container,
                "Networks": [{"Target": f"{self.name}_net", "Aliases": [name]}],
            },
            "UpdateConfig": {"Order": order, "Monitor": SECOND // 2, "Parallelism": 1},
        }
        return self

    def mount(self, kind, target, files=None, *, read_only=False, source="", more=(), **entry):
        """Add a mount to the last service. For a volume, `source` is the subpath."""
        given = (ProjectFile(path, text.encode(), 0o755) for path, text in (files or {}).items())
        names = []
        for number, part in enumerate(project_mounts.pack([*given, *more])):
            names.append(name := f"{self.name}_{number}{target.replace('/', '-')}")
            self.secrets[name] = {"Name": name, "Data": base64.b64encode(part).decode()}
            file = {"Name": project_mounts.ARCHIVES + name}
            self._container["Secrets"].append({"SecretID": "", "SecretName": name, "File": file})
        if kind == "volume":
            options = {"NoCopy": True, "Subpath": source}
            mount = {"Source": f"{self.name}_data", "Target": target, "VolumeOptions": options}
            self._container["Mounts"].append(mount)
        elif kind == "host":
            self._container["Mounts"].append({"Type": "bind", "Source": source, "Target": target})
        self._mounts.append(
            ProjectMount(
                kind=kind, target=target, read_only=read_only, secrets=tuple(names), **entry
            )
        )
        self._container["Labels"] = {project_mounts.LABEL: project_mounts.to_label(self._mounts)}
        return self

    def deploy(self, *, succeeds=True):
        spec = {
            "Name": self.name,
            "Services": list(self.services.values()),
            "Secrets": list(self.secrets.values()),
            "Networks": [{"Name": f"{self.name}_net", "Driver": "overlay"}],
        }
        path, api = f"/shoal/stacks/{self.name}/deployments", self.machine.api
        path += f"/{api.post(path, {'Stack': spec})['Deployment']['Number']}"
        wait_until(lambda: api.get(path)["State"] != "running", "the deployment's end", 120)
        ended = api.get(path)
        assert (ended["State"] == "succeeded") == succeeds, json.dumps(ended)
        return ended

    def sh(self, name, script):
        return shoal(self.machine, "service", "exec", f"{self.name}_{name}", "sh", "-ec", script)


def test_copies_hide_the_image_and_nest(cluster, m1):
    stack = Stack(m1, "copies").service("app", User="nobody", Command=["/start"])
    stack.mount("copy", "/start", {"": f"#!/bin/sh\n{IDLE}"}, read_only=True)
    stack.mount("copy", "/etc", {"passwd": "nobody:x:65534:65534::/:", "a/b": ""}, read_only=True)
    stack.mount("copy", "/etc/app.conf", {"": "one "}).mount("volume", "/etc/state")
    keys = [
        ProjectFile("", None, 0o700),
        ProjectFile("key", b"", 0o640, owner=(999, 998)),
        ProjectFile("live/key", b"", link="../key"),
    ]
    stack.mount("copy", "/copied", more=keys).mount("volume", "/kept", source="keys", more=keys)
    stack.mount("copy", "/etc/state/big", {"": "x" * 700_000}).deploy()
    seen = stack.sh(
        "app",
        "cd /etc; chmod 600 app.conf; echo two >>app.conf; cat app.conf a/b; wc -c <state/big; "
        "touch new || test -e group || test -e /.shoal-project || echo hidden",
    )
    assert seen.split() == ["one", "two", "700000", "hidden"]
    for top in ("/copied", "/kept"):
        seen = stack.sh("app", f"cd {top}; stat -c %a:%u:%g . key; readlink live/key")
        assert seen.split() == ["700:65534:65534", "640:999:998", "../key"]

    m1.api.delete("/shoal/stacks/copies")
    directories = [machine.state_dir / "agent/project" for machine in cluster.machines]
    wait_until(lambda: not any(any(d.glob("*")) for d in directories), "the copies' removal", 60)


@pytest.mark.release_check
def test_a_volume_follows_the_project_and_keeps_what_the_application_wrote(cluster, m1):
    def deploy(files, program, **entry):
        stack.service("app", User="1000", Command=[f"/data/{program}"])
        stack.mount("volume", "/data", files | {program: f"#!/bin/sh\n{IDLE}"}, **entry)
        return stack.deploy()

    stack = Stack(m1, "notes")
    stack.service("db", User="nobody").mount("volume", "/db", source="db/files")
    deploy({"a": "a1 ", "edited": "e1 ", "old/gone": "g1 ", "setup": ""}, "first")
    assert stack.sh("db", "chmod 700 /db; ls -A /db") == ""
    stack.sh("app", "echo mine >/data/edited; echo own >/data/own; rm /data/setup")
    away = next(m for m in cluster.machines if not (m.state_dir / "volumes/notes_data").exists())
    shoal(m1, "volume", "move", "notes_data", away.name)

    second = {"a": "a2 ", "edited": "e2 ", "setup": "", "own": "own\n"}
    removed = ("first", "old/gone")
    [warning] = deploy(second, "second", removed=removed)["Warnings"]
    assert "--conflict /data/edited=project" in warning
    seen = stack.sh("app", "cd /data; cat a edited own; ls -A")
    assert seen.split() == ["a2", "mine", "own", "a", "db", "edited", "own", "second"]
    assert "--conflict /data/edited=project" in json.dumps(m1.api.get("/shoal/problems"))

    shoal(m1, "stack", "rollback", "notes", "--accept-losses")
    seen = stack.sh("app", "cd /data; cat a edited old/gone own; test ! -e setup")
    assert seen.split() == ["a1", "mine", "g1", "own"]

    choices = (ConflictChoice("edited", "project", "1"),)
    assert not deploy(second, "second", removed=removed, choices=choices)["Warnings"]
    assert stack.sh("app", "cd /data; cat edited; echo newer >edited") == "e2 "
    stack.sh("app", "echo same >/dev/shm/this-task")
    deploy(second, "second", removed=removed)
    assert stack.sh("app", "cat /dev/shm/this-task") == "same\n"
    shoal(m1, "service", "update", "--force", "notes_app")
    assert stack.sh("app", "cat /data/edited") == "newer\n"


def test_a_broken_task_fails_its_own_check_and_the_old_one_gets_its_files_back(m1):
    def deploy(files, succeeds):
        check = {"Test": ["CMD", "wget", "-qO-", "http://web/page"], "Interval": SECOND // 2}
        check["Retries"] = 200 if succeeds else 2
        command = ["sh", "-c", f"httpd -h /www -p $(cat /www/port); {IDLE}"]
        stack.service("web", order="start-first", Command=command, Healthcheck=check)
        stack.services["web"]["UpdateConfig"]["FailureAction"] = "rollback"
        stack.mount("volume", "/www", files).deploy(succeeds=succeeds)

    stack = Stack(m1, "site")
    deploy({"port": "80", "page": "good"}, succeeds=True)
    before = stack.sh("web", "hostname; cat /www/page")
    deploy({"port": "81", "page": "bad"}, succeeds=False)
    wait_until(lambda: stack.sh("web", "hostname; cat /www/page") == before, "the old files", 60)


def test_a_script_reaches_its_task_by_the_name_of_the_service(m1):
    check = {"Test": ["CMD", "/check"], "Interval": SECOND // 2, "Retries": 100}
    stack = Stack(m1, "script")
    stack.service("web", Command=["sh", "-c", f"httpd -h /; {IDLE}"], Healthcheck=check)
    stack.mount("copy", "/check", {"": "#!/bin/sh\nwget -qO- http://web/check"}).deploy()


def test_a_directory_of_the_node_is_created_only_at_the_first_start(m1):
    def found():
        rows = m1.api.post("/shoal/nodes/paths", {"Paths": [str(path), "/dev/null"]})
        return rows[0].get("Found")

    path = m1.state_dir.parent / "srv/media"  # not under /tmp, where nobody keeps data
    wait_until(lambda: found() == {"/dev/null": "other"}, "the node's answer", 60)
    stack = Stack(m1, "media")
    stack.service("app", User="nobody").mount("host", "/media", source=str(path)).deploy()
    stack.sh("app", "touch /media/film")
    wait_until(lambda: (found() or {}).get(str(path)) == "directory", "the node's answer", 60)

    shutil.rmtree(path)
    stack.service("app").mount("host", "/media", source=str(path))
    assert "does not exist" in json.dumps(stack.deploy(succeeds=False))
    assert not path.exists()
    with pytest.raises(ApiError, match="give an absolute one"):
        m1.api.post("/shoal/nodes/paths", {"Paths": ["data"]})


@pytest.mark.release_check
def test_a_conflict_of_a_single_file_stays_visible_until_the_flag(m1, tmp_path):
    def run(*arguments):
        command = [sys.executable, "-m", "cli.main", *arguments]
        env = m1.shell_environment()
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
        return done.stdout + done.stderr

    service = {
        "image": "busybox",
        "command": ["sh", "-c", IDLE],
        "volumes": ["./users.yml:/users.yml"],
    }
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    (tmp_path / "users.yml").write_text("ann bob")
    project = ("users", "-f", str(tmp_path / "compose.yaml"), "--resolve-image", "never")
    stack = Stack(m1, "users")
    shoal(m1, "stack", "deploy", *project, "--path", "./users.yml=volume")
    stack.sh("app", "echo ' eve' >>/users.yml")
    (tmp_path / "users.yml").write_text("ann")

    flag = "--conflict ./users.yml=project"
    assert flag in run("stack", "deploy", *project)
    assert flag in run("stack", "deploy", *project)
    assert flag in run("stack", "plan", *project)
    assert flag in run("why", "users_app")
    assert flag not in run("stack", "deploy", *project, *flag.split())
    assert stack.sh("app", "cat /users.yml; echo newer >/users.yml") == "ann"
    assert "Nothing differs" in run("stack", "deploy", *project, *flag.split())
    assert stack.sh("app", "cat /users.yml") == "newer\n"
