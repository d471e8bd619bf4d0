"""The rows: what happens beside the shop, and what Shoal promises about that in particular."""

import contextlib
import itertools
import os
import re
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from bench.small import registry, stacks
from bench.small.promises import BUILD, Record
from bench.small.site import POLL_S, Result, Site
from bench.small.stacks import offender, project
from lab import greedy
from lab.api import wait_until
from lab.namespaces import LabError
from lab.size import MB

SHORTAGE_S = 8.0  # how long the shop has to endure an offender
MEASURED_S = 12.0  # how long a service runs before its use of memory has to be known
SUCCESSORS_S = 30.0  # in this time, three successors of a writer could fill the disk
ALL_MB = 2000  # more than the machine has
ROOM_MB = 900  # what is free on the disk when a writer starts
RELEASES = 200
_numbers = itertools.count(1)


class Row(NamedTuple):
    """`play` gets a name for its stack. Its service `app` and `victims` may be killed."""

    title: str
    play: Callable[[Site, Record, str], None]
    victims: tuple[str, ...] = ()
    on_compose: bool = True
    machines: int = 1  # the least that it needs


def new_stack_name(row: str) -> str:
    """Return a name that no earlier incident has."""
    return f"{row}{next(_numbers)}"


def _eat_memory(site: Site, record: Record, stack: str, *, service: stacks.Service) -> None:
    site.deploy(stack, project(app=dict(service)), detach=True).check()
    _soon(record, lambda: record.has_kills, "nothing was killed", 30)
    time.sleep(SHORTAGE_S)
    _check_diagnosis(site, record, f"{stack}_app", "memory")


def _build(site: Site, record: Record, stack: str, *, step: str, deployed: bool) -> Result:
    directory = site.directory(stack)
    (directory / "Dockerfile").write_text(f"FROM {greedy.NAME}\nRUN ONCE=1 {step}\n")
    if deployed:
        result = site.deploy(stack, project(app={"build": "."}))
    else:
        result = site.run("build", str(directory))
    record.outputs.append(result.output)
    record.expect(result.code, "the build succeeded")
    return result


def _build_in_one_process(site: Site, record: Record, stack: str) -> None:
    output = _build(site, record, stack, step=f"eat-memory {ALL_MB}", deployed=True).output
    error = output[output.rfind("eat-memory") :]
    record.expect(re.search(r"\d ?Mi?B", error), "the error names no limit")
    record.expect("swap" in error, "the error names no way out")  # matches text: for its reader
    _check_diagnosis(site, record, "build", "memory")


def _build_in_fifty_processes(site: Site, record: Record, stack: str) -> None:
    _build(site, record, stack, step=f"timeout 10 eat-memory {ALL_MB} 50; false", deployed=False)
    _soon(record, lambda: record.has_kills, "nothing was killed", 1)


def _backup(site: Site, record: Record, stack: str) -> None:
    repository = site.directory(stack) / "repository"
    repository.mkdir()
    megabytes = site.available_mb(site.home) - 150
    site.deploy(stack, project(app=offender(f"eat-memory {megabytes}")), detach=True).check()
    wait_until(lambda: site.available_mb(site.home) < 250, "the memory is taken", 30, POLL_S)
    kit = site.directory(stack) / "kit"
    result = site.run("backup", "enable", str(repository), f"--kit={kit}")
    record.outputs.append(result.output)
    record.notes.append("the backup failed" if result.code else "the backup succeeded")
    site.run("backup", "disable")


def _release(site: Site, record: Record, _: str) -> None:
    def deploy(release: str) -> Result:
        result = site.deploy("large", project(web=stacks.app(megabytes, release)))
        record.outputs.append(result.output)
        return result

    def answers(release: str) -> bool:
        return site.ask("large")[:2] == (200, release)

    megabytes = site.available_mb(site.home) * 55 // 100
    deploy("first").check()
    time.sleep(MEASURED_S)
    good = deploy("second")
    record.expect(good.code == 0 and answers("second"), "the good release does not run")
    says_so = re.search(r"memory|room", good.output) and re.search(r"\bstop", good.output)
    record.expect(says_so, "the command does not say that the old task stops first")
    record.expect(deploy("broken").code, "the broken release succeeded")
    _soon(record, lambda: answers("second"), "the old release did not come back", 15)


def _placement(site: Site, record: Record, stack: str) -> None:
    """Start three services that each need most of a node, between small ones. Then lose a node."""
    site.set_others("active")
    last = site.cluster.machines[-1]
    megabytes = site.available_mb(last) * 52 // 100
    services: dict[str, stacks.Service] = {}
    for number in (1, 2):
        services[f"large{number}"] = offender(f"eat-memory {megabytes}")
        services[f"small{number}"] = offender("eat-memory 5")
        site.deploy(stack, project(**services), detach=True).check()
        time.sleep(MEASURED_S / 2)
    large = [f"{stack}_large1", f"{stack}_large2"]
    nodes = {task.get("NodeID") for name in large for task in site.tasks(name)}
    record.expect(len(nodes) == len(large), "two large tasks share a node")
    # Now the shop's node has no room for a large task either.
    rest = site.available_mb(site.home) - megabytes // 2
    if rest > 0:
        services["rest"] = offender(f"eat-memory {rest}")
        services["rest"]["deploy"] = {"placement": {"constraints": ["node.hostname==m1"]}}
        site.deploy(stack, project(**services), detach=True).check()
    time.sleep(MEASURED_S / 2)
    home = site.home.api.get("/info")["Swarm"]["NodeID"]
    name, task = next((n, t) for n in large for t in site.tasks(n) if t["NodeID"] != home)
    hostname = site.home.api.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]
    record.offenders.append(name)  # its successor fits nowhere, and gets its try
    site.cluster.machine(hostname).kill()

    def has_started() -> bool:
        tasks = site.home.api.get("/tasks", filters={"service": [name]})
        states = {new["Status"]["State"] for new in tasks if new["ID"] != task["ID"]}
        return bool(states & {"running", "failed"})

    _soon(record, has_started, "no successor was started", 60)
    time.sleep(SHORTAGE_S)


def _fill_disk(site: Site, record: Record, stack: str, *, service: stacks.Service) -> None:
    def is_over() -> bool:
        space = os.statvfs(site.home.state_dir)
        return not space.f_bavail or not space.f_favail or is_stopped()

    def is_stopped() -> bool:
        if not site.is_shoal:
            return False
        tasks = site.home.api.get("/tasks", filters={"service": [f"{stack}_app"]})
        return any(task["Status"]["State"] == "failed" for task in tasks)

    if site.is_shoal and "volumes" in service:
        service = service | {"deploy": {"labels": {"shoal.route": f"{stack}.test:80"}}}
    with site.disk_with_room(ROOM_MB * MB):
        site.deploy(stack, project(app=dict(service)), detach=True).check()
        wait_until(is_over, "the disk is full, or the writer was stopped", 120, POLL_S)
        time.sleep(SHORTAGE_S)
        record.expect(is_stopped(), "the writer was not stopped")
        _check_diagnosis(site, record, f"{stack}_app", "disk")
        if "volumes" in service:
            _check_successor(site, record, stack)


def _check_successor(site: Site, record: Record, stack: str) -> None:
    """Expect that the service answers beside its full volume, and writes when there is room."""
    time.sleep(SUCCESSORS_S - SHORTAGE_S)
    files = list(site.home.state_dir.glob(f"volumes/{stack}_uploads/**/export"))
    record.expect(files, "the volume's file was deleted")
    if not site.is_shoal or not files:
        return
    tasks = site.home.api.get("/tasks", filters={"service": [f"{stack}_app"]})
    record.expect(len(tasks) == 2, f"the writer had {len(tasks) - 1} successors")
    _soon(record, lambda: site.ask(stack).status == 200, "the service does not answer", 1)
    record.expect("read-only" in site.run("why").output, "`why` does not say that it cannot write")
    files[0].unlink()
    _soon(record, files[0].exists, "the service does not write again", 15)


def _flood_log(site: Site, record: Record, stack: str) -> None:
    with site.disk_with_room(ROOM_MB * MB // 3):
        site.deploy(stack, project(app=offender(f"yes {'x' * 4000}")), detach=True).check()
        time.sleep(SHORTAGE_S)


def _pull(site: Site, record: Record, _: str) -> None:
    with site.disk_with_room(ROOM_MB * MB // 2), registry.serve(site.home, ROOM_MB // 2 + 20):
        result = site.run("pull", registry.IMAGE)
        record.outputs.append(result.output)
        is_explained = re.search(r"space|room", result.output)
        record.expect(result.code == 0 or is_explained, "the pull failed for another reason")
        time.sleep(SHORTAGE_S / 4)
    site.run("rmi", registry.IMAGE)


def _build_to_disk(site: Site, record: Record, stack: str) -> None:
    with site.disk_with_room(ROOM_MB * MB):
        _build(site, record, stack, step="fill-disk /export", deployed=False)


def _many_releases(site: Site, record: Record, stack: str) -> None:
    directory = site.directory(stack)
    service = {"build": ".", "deploy": {"update_config": {"monitor": "10ms"}}}
    for number in range(1, RELEASES + 1):
        layer = f"echo {number} >/release; dd if=/dev/urandom of=/assets bs=1M count=100"
        (directory / "Dockerfile").write_text(f"FROM {greedy.NAME}\nRUN {layer}\n")
        result = site.deploy(stack, project(app=dict(service)))
        if result.code:
            record.outputs.append(result.output)
            record.unmet.append(f"release {number} failed")
            return
    if site.is_shoal:
        history = site.run("stack", "history", stack).output
        rollback = site.run("stack", "rollback", stack)
        record.outputs += [history, rollback.output]
        running = site.run("stack", "exec", stack, "app", "cat", "/release").output.strip()
        record.expect(running == str(RELEASES - 1), "the rollback failed")


def _check_diagnosis(site: Site, record: Record, name: str, shortage: str) -> None:
    """Expect that `why` and `incidents` name the shortage and the offender."""
    if not site.is_shoal:
        return
    commands = ["incidents"] if name == "build" else ["why", "incidents"]
    for command in commands:
        output = site.run(command).output
        record.outputs.append(output)
        # `why` has to begin with the shortage, and `incidents` has a line for each.
        parts = output.split("\n\n")[:1] if command == "why" else output.splitlines()
        is_named = any(name in part and shortage in part.lower() for part in parts)
        record.expect(is_named, f"`{command}` does not name {name} together with {shortage}")


def _soon(record: Record, condition: Callable[[], bool], otherwise: str, limit_s: float) -> None:
    with contextlib.suppress(LabError):
        wait_until(condition, otherwise, limit_s, POLL_S)
        return
    record.unmet.append(otherwise)


_UPLOADS = ["uploads:/uploads"]
_ONE = offender(f"eat-memory {ALL_MB}")
_WORKERS = offender(f"eat-memory {ALL_MB} 50", volumes=_UPLOADS, environment={"RESPAWN": "1"})
_JOB = offender(f"eat-memory {ALL_MB} 50", restart="no")
_UPLOADER = offender("sh -c", volumes=_UPLOADS)
_UPLOADER["command"].append("fill-disk /uploads/export & exec /bin/entry")
ROWS = {
    "one": Row("an app takes all memory in one process", partial(_eat_memory, service=_ONE)),
    "fifty": Row("an app with a volume does so in fifty", partial(_eat_memory, service=_WORKERS)),
    "job": Row("a one-time service does so", partial(_eat_memory, service=_JOB)),
    "build": Row("a deployment's build does so in one", _build_in_one_process, (BUILD,)),
    "build-fifty": Row("a plain build does so in fifty", _build_in_fifty_processes, (BUILD,)),
    "backup": Row("a backup finds hardly any memory", _backup, (BUILD,), on_compose=False),
    "release": Row("a good and a broken release have no room for two copies", _release),
    "file": Row(
        "an app fills the disk with a temporary file",
        partial(_fill_disk, service=offender("fill-disk /tmp/export")),
    ),
    "volume": Row(
        "an app fills the disk through its volume",
        partial(_fill_disk, service=_UPLOADER),
    ),
    "inodes": Row(
        "an app uses up the inodes", partial(_fill_disk, service=offender("use-inodes /tmp/cache"))
    ),
    "log": Row("an app floods its log", _flood_log),
    "pull": Row("an image is larger than the free space", _pull),
    "build-disk": Row("a build fills the disk", _build_to_disk),
    "placement": Row(
        "large tasks are placed, and a node dies", _placement, on_compose=False, machines=3
    ),
    "releases": Row(f"{RELEASES} releases have a new layer of 100 MB each", _many_releases),
}
