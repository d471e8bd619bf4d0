"""Lists all that a lab machine holds, so that two lists show what has leaked or is lost."""

import contextlib
import os
import re
from collections import Counter
from pathlib import Path

from lab import cgroups
from lab.machine import Machine
from tests.support.finders.failing.calls import general


def processes(machine: Machine) -> dict[int, str]:
    """Return the roles of the machine's processes by id: "daemon", "shim", "child" or a name."""
    init, daemon = machine.init, machine.daemon
    assert init is not None
    python = os.readlink(f"/proc/{init.pid}/exe")
    found, left = {}, [(pid, "shim") for pid in _children(init.pid)]
    while left:
        pid, role = left.pop()
        with contextlib.suppress(OSError):
            left += [(child, "child") for child in _children(pid)]
            program = os.readlink(f"/proc/{pid}/exe")
            is_ours = program in (python, "/")  # the shim runs from a mount of its program
            found[pid] = role if is_ours else os.path.basename(program)
    return found | ({daemon.pid: "daemon"} if daemon else {})


def _children(pid: int) -> list[int]:
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for each in lists for child in each.read_text().split()]


def objects(machine: Machine) -> set[str]:
    """Return the API paths of all containers, networks, volumes and images."""
    get = machine.api.get
    return {
        *(f"/containers{one['Names'][0]}" for one in get("/containers/json", all=True)),
        *(f"/networks/{one['Name']}" for one in get("/networks")),
        *(f"/volumes/{one['Name']}" for one in get("/volumes")["Volumes"]),
        *(
            f"/images/{name}"
            for one in get("/images/json")
            for name in one["RepoTags"] or [one["Id"]]
        ),
    }


def inventory(machine: Machine) -> Counter[str]:
    """Return the machine's objects, files, mounts, links, cgroups, processes and descriptors."""
    assert machine.init is not None
    proc = Path(f"/proc/{machine.init.pid}")
    found = [f"object {path}" for path in objects(machine)]
    for top in (machine.state_dir, machine.run_dir):
        for directory, directories, files in os.walk(f"{proc}/root{top}"):
            inside = directory.removeprefix(f"{proc}/root")
            found += [f"file {inside}/{name}" for name in directories + files]
            if inside.endswith("/images/layers"):
                directories.clear()
    mounts = [line.split()[4] for line in (proc / "mountinfo").read_text().splitlines()]
    found += [f"mount {path}" for path in mounts if path.startswith(str(machine.directory))]
    links = re.findall(r"(\S+):", (proc / "net/dev").read_text())
    found += [f"link {re.sub('[0-9a-f]{6,}', '*', name)}" for name in links]
    found += [f"cgroup {path}" for path in cgroups.present(machine.cgroup_parent)]
    for pid, role in processes(machine).items():
        found.append(f"process {role}")
        if role in ("daemon", "shim"):
            found += [f"descriptor of the {role}: {target}" for target in _descriptors(pid)]
    # That file is first written at any time.
    return Counter(
        general(line, machine.directory) for line in found if "last-use.json" not in line
    )


def _descriptors(pid: int) -> list[str]:
    found = []
    with contextlib.suppress(OSError):
        for number in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                target = os.readlink(f"/proc/{pid}/fd/{number}")
                found.append("net" if "/run/netns/" in target else re.sub(r":\[\d+\]", "", target))
    return found
