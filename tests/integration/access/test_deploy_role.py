"""Types the guides' commands for one stack as an admin and with the role deploy, and compares.

Each has a stack of its own on one machine. Both use a certificate, so only the role differs.
"""

import difflib
import json
import re
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from tests.compat.certificate_holder import SHOAL, Holder, root
from tests.support.backups.cheap_keys import create_cheap_repository

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("restic"), reason="restic is not installed"),
    pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed"),
]

# No look-up of this name can leave the lab's machine.
IMAGE = "localhost:5999/web:1"
STACKS = {"admin": "left", "deploy": "shop"}
DEPLOY = "stack deploy --resolve-image=never"
# The exit code, and the command. @ stands for the stack's name.
COMMANDS = [
    (0, f"{DEPLOY} -c 1.json -m First @"),
    (0, f"{DEPLOY} -c 1.json @"),
    (0, "stack services @"),
    (0, "stack ps @"),
    (0, "service logs --raw @_migrate"),
    (0, "stack logs @ migrate"),
    (0, "service exec @_db cat /run/secrets/key /site"),
    (3, "stack run -T @ app sh -c 'cat /built; exit 3'"),
    (0, "stack plan --resolve-image=never -c 2.json @"),
    (0, f"{DEPLOY} -c 2.json -m Second @"),
    (1, f"{DEPLOY} -c broken.json -m Broken @"),
    (0, "why @_migrate"),
    (0, "stack history @ 2"),
    (0, "stack rollback --to 1 @"),
    (0, "stack history @"),
    (0, "secret update @_key new.txt"),
    (0, "service scale @_app=2"),
    (0, "service exec @_db cat /run/secrets/key"),
    (0, "service history @_app"),
    (0, "backup run @_db"),
    (0, "backup ls @_db"),
    (0, "service update --no-resolve-image --force @_db-backup"),
    (0, "service logs --raw @_db-backup"),
    (0, "stack rm --volumes @"),
]
# What differs between two runs of one person, and what stands for it
NOISE = {
    # An update and its result share a line, unless the deployment takes a minute.
    r"(?m)^(~ update service (\w+)(?: \(.*?\))?): ": r"\1\n\2: ",
    r"\b(left|shop)(?![a-z])": "STACK",
    r"\b(admin|deploy)-holder\b": "NAME",
    r"\d{4}-\d\d-\d\d[ T][\d:.]+\w*|\b[A-Z][a-z]{2} +\d+ \d\d:\d\d:\d\d": "TIME",
    r"(Less than a|About a|\d+) (second|minute)s?|\b[\d.]+ ?m?s\b": "DURATION",
    r"\b[0-9a-z]{25}\b|\b[0-9a-z]{12}\b|\b[0-9a-f]{8,}\b": "ID",
    r"[\d.]+ ?[kKM]?i?B\b": "SIZE",
    r" +": " ",
}
# Whether a command prints these lines depends on the moment at which it looks.
PROGRESS = re.compile(
    r"\d+ of \d+ (?!.*(converged|job done|failed))|^waiting for |^The \w+ is live after"
    r"|^Waiting for the routes|^Still waiting after|: still building after"
)


def compose_file(stack: str, version: str, migration: str) -> str:
    update = {"update_config": {"monitor": "10ms"}, "rollback_config": {"monitor": "10ms"}}
    plain = {"image": IMAGE, "healthcheck": {"disable": True}}
    own_backups = {"shoal.backup": "0 0 1 1 *", "shoal.backup.by": "keeper"}
    services = {
        "db": {
            "image": IMAGE,
            "volumes": ["data:/data"],
            "secrets": ["key"],
            "configs": ["site"],
            "command": ["sh", "-c", "echo rows >/data/table; exec entry"],
            "stop_signal": "SIGKILL",
            "deploy": update | {"labels": own_backups},
        },
        "keeper": plain
        | {
            "command": ["cat", f"/volumes/{stack}_data/table"],
            "deploy": {"mode": "replicated-job", "replicas": 0},
        },
        "migrate": plain
        | {
            "command": ["sh", "-c", migration],
            "restart": "no",
            "depends_on": {"db": {"condition": "service_healthy"}},
        },
        "app": {
            "build": {"context": ".", "args": {"VERSION": version}},
            "stop_signal": "SIGKILL",
            "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
            "cap_drop": ["ALL"],
            "cap_add": ["NET_BIND_SERVICE"],
            "logging": {"options": {"max-size": "1m", "labels": "tier"}},
            "deploy": update | {"labels": {"shoal.route": f"{stack}.test:80"}},
        },
    }
    files = {"secrets": {"key": {"file": "key.txt"}}, "configs": {"site": {"content": "site"}}}
    return json.dumps({"services": services, "volumes": {"data": {}}} | files)


def holder(cluster: Cluster, home: Path, role: str) -> Holder:
    stack = STACKS[role]
    home.mkdir()
    files = {
        "1.json": compose_file(stack, "1", "echo migrated"),
        "2.json": compose_file(stack, "2", "echo migrated again"),
        "broken.json": compose_file(stack, "3", "echo no such table; exit 1"),
        "Dockerfile": f"FROM {IMAGE}\nARG VERSION\nRUN echo {stack} $VERSION >/built\n",
        "key.txt": "old\n",
        "new.txt": "new\n",
    }
    for name, text in files.items():
        (home / name).write_text(text)
    limit = [] if role == "admin" else ["--stack", stack]
    return Holder(cluster, home, f"{role}-holder", "--role", role, *limit)


def lines(text: str) -> list[str]:
    """Return the lines without noise. Services advance side by side, so their order is noise."""
    for pattern, word in NOISE.items():
        text = re.sub(pattern, word, text)
    return sorted({line.strip() for line in text.splitlines() if not PROGRESS.search(line)})


@pytest.mark.release_check
def test_the_role_deploy_works_in_its_stack_as_an_admin_does(cluster: Cluster, tmp_path: Path):
    cluster.up(1)
    machine = cluster.machines[0]
    cluster.load(images.web_archive(tmp_path, 1))
    machine.api.post("/images/web:1/tag", repo=IMAGE.removesuffix(":1"), tag="1")
    backups = cluster.directory / "backups"
    create_cheap_repository(backups, tmp_path / "kit")
    root(cluster, "backup", "enable", str(backups), "--kit", f"{tmp_path}/kit")
    holders = {role: holder(cluster, tmp_path / role, role) for role in STACKS}

    def typed(role: str, command: str) -> tuple[int, str]:
        words = shlex.split(command.replace("@", STACKS[role]))
        return holders[role].run(*SHOAL, *words, at=machine)

    differences = []
    with ThreadPoolExecutor(2) as pool:
        for code, command in COMMANDS:
            admin, deploy = pool.map(typed, STACKS, [command] * 2)
            assert admin[0] == code, (command, admin[1])
            expected, got = ([f"exit {one[0]}", *lines(one[1])] for one in (admin, deploy))
            differences += difflib.unified_diff(expected, got, command, "deploy", lineterm="")
    assert not differences, "\n".join(differences)
