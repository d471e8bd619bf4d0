"""Gives a case of `command_lines` to a daemon, and returns what a user sees after each line."""

import contextlib
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.finders.compare import objects
from tests.support.finders.compare.differences import differences
from tests.support.lab.docker_cli import NEWEST, Docker

# Prints lines of NAME: VALUE. Lines with the same name are compared as a sorted list.
_PROBE = r"""
say() { name=$1; shift; "$@" 2>/dev/null | sed "s|^|$name: |"; }
say id id -u; say group id -g; id -G | tr ' ' '\n' | say groups sort -u
say pwd pwd; say umask umask; say hostname hostname; say env env; say tty tty
say domain cat /proc/sys/kernel/domainname; say oom cat /proc/self/oom_score_adj
grep -E '^(Cap|NoNewPrivs|Seccomp:|Cpus_allowed_list)' /proc/self/status
say limits grep -E 'core|stack|files +[0-9]{3} |processes +500 ' /proc/self/limits
say hosts grep . /etc/hosts; say resolv grep -E '^(search|options)' /etc/resolv.conf
ls /sys/class/net | say links grep -E '^(eth|lo)'
say route grep -c '^eth..00000000' /proc/net/route
for f in core/somaxconn ipv4/ip_unprivileged_port_start ipv4/ping_group_range; do
  say $f cat /proc/sys/net/$f; done
for f in memory/memory.limit_in_bytes memory/memory.memsw.limit_in_bytes pids/pids.max \
  memory/memory.soft_limit_in_bytes cpu/cpu.shares cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us \
  memory.max pids.max cpu.max; do say "cgroup $f" cat /sys/fs/cgroup/$f; done
for p in / /m /m/f /m/n /m/t /m/w /n /w /w/x /t /f1 /etc /etc/t /etc/passwd /etc/hosts /tmp /root \
  /dev/shm /dev/n /dev/z /d/f /run/secrets/x1 /run/secrets/t /sys /proc/sys; do
  say "file $p" stat -c '%a %u:%g %F' $p
  say "mount $p" awk -v p=$p '$2 == p { o = $4 } END { n = split(o, a, ",")
    for (i = 1; i <= n; i++) if (a[i] ~ /^(ro$|no(suid|dev|exec|atime)|size)/) print a[i] }' \
    /proc/mounts
  [ -d $p ] && [ -w $p ] && echo "writable: $p"
done; say "in /m" ls /m; true
"""
_WORDS = {
    "PROBE": ["sh", "-c", _PROBE],
    "FILES": [
        "sh",
        "-c",
        "find /f /m /d /w /tmp /etc/passwd /etc/group 2>&- | xargs stat -c '%N %a %u:%g %F'",
    ],
    "IDLE": ["sh", "-c", "trap exit TERM INT; sleep 1000 & wait"],
}
# The commands whose output is data. Others print ids and notes, in words of their own.
_PRINTS = re.compile(r"run (?!-d)|exec|logs|port|diff|ps|images|volume ls|wait")


class Kind:
    """A kind of cases that consist of command lines."""

    MACHINES = 1

    def __init__(self, generate: Callable[[int], dict[str, Any]]) -> None:
        self.generate = generate

    def text(self, case: dict[str, Any]) -> str:
        return "\n".join(f"{case['client']} {line}" for line in case["lines"])

    def smaller(self, case: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the case without one line, and then without one flag."""
        lines = case["lines"]
        for at in reversed(range(len(lines))):
            yield case | {"lines": lines[:at] + lines[at + 1 :]}
        for at, line in enumerate(lines):
            for flag in re.finditer(r" (?!--name|--no-res|--replicas |-[dc] )-\S+( '.*?'| \S+)?"
                                    r"(?= -| box:1| s1)", line):  # fmt: skip
                less = line[: flag.start()] + line[flag.end() :]
                yield case | {"lines": [*lines[:at], less, *lines[at + 1 :]]}

    def compare(
        self, case: dict[str, Any], docker: dict[str, Any], shoal: dict[str, Any]
    ) -> list[str]:
        return differences(self.text(case), docker, shoal)

    def observe(self, case: dict[str, Any], cluster: Cluster, *, is_oracle: bool) -> dict[str, Any]:
        """Return for each line its error or output, and what it changed."""
        machine = cluster.machines[0]
        own = case["client"] == "shoal" and not is_oracle
        host, seen = machine.directory / "host", {}
        _clear(machine, host)
        with tempfile.TemporaryDirectory() as home:
            program = Path(sys.executable).with_name("shoal") if own else NEWEST
            client = Docker(str(program), machine, Path(home))
            client.env |= {"DOCKER_API_VERSION": objects.VERSION, "SHOAL_HOST": machine.host}
            before = objects.everything(machine, host)
            for number, line in enumerate(case["lines"], 1):
                said = _task(client, host) if line == "TASK" else _run(client, line, host)
                wait_until(lambda: objects.are_settled(machine), "containers have ended", 60)
                now = objects.everything(machine, host)
                seen[f"{number} {line}"] = said | objects.changes(before, now)
                before = now
        return seen


def _run(client: Docker, line: str, host: Path) -> dict[str, Any]:
    words = [
        part.replace("HOST", str(host)) if re.search(r"HOST\b", word) else part
        for word in shlex.split(line)
        for part in _WORDS.get(word, [word])
    ]
    if words[0] in ("run", "create"):
        words.insert(1, "--pull=never")
    done = client.run(*words, data=b"")
    lines = [objects.plain(one, host) for one in done.stdout.splitlines()]
    said: dict[str, Any] = {"exit": done.returncode} if done.returncode else {}
    if done.returncode and not ("sh -c" in line and done.returncode < 125 and _ran(done.stderr)):
        return said | {"error": objects.plain(" ".join(done.stderr.split()), host)}
    if "PROBE" in line:
        for name, _, value in sorted(one.partition(":") for one in lines):
            said.setdefault(name, []).append(" ".join(value.split()))
    elif _PRINTS.match(line):
        said["output"] = sorted(lines)
    return said


def _ran(errors: str) -> bool:
    """Whether these are errors of a container's shell, and not of the client or the daemon."""
    return not errors or re.match(r"(sh|rm|mkdir|cat|ln|chmod|stat): ", errors) is not None


def _task(client: Docker, host: Path) -> dict[str, Any]:
    """Wait for the first task of the service s1, and look into its container."""
    status: dict[str, Any] = {}

    def is_decided() -> bool:
        tasks = client.machine.api.get("/tasks", filters='{"service": ["s1"]}')
        status.update(min(tasks, key=lambda task: task["CreatedAt"])["Status"] if tasks else {})
        # With a health check, the task is "starting" for an hour.
        return bool(status.get("Err")) or any(
            one["State"] == "running" and one["Names"][0].startswith("/s1.")
            for one in client.machine.api.get("/containers/json")
        )

    if not client.machine.api.get("/services", filters='{"name": ["s1"]}'):
        return {}
    wait_until(is_decided, "the task runs or fails", 60)
    if status.get("Err"):
        return {"error": objects.plain(status["Err"], host)}
    container = client.machine.api.get("/containers/json")[0]["Id"]
    return _run(client, f"exec {container} PROBE", host)


def _clear(machine: Machine, host: Path) -> None:
    """Remove what the case before has left."""

    def is_empty() -> bool:
        left = [path for path, _ in objects.listed(machine, tasks=True) if "box:1" not in path]
        for path in left:
            with contextlib.suppress(ApiError):  # it is still in use, or gone already
                machine.api.delete(path, force=True)
        return not left

    wait_until(is_empty, "all objects are removed", 60)
    shutil.rmtree(host, ignore_errors=True)
    host.mkdir()
    (host / "f").write_text("f\n")
    host.chmod(0o755)
    (host / "f").chmod(0o640)
