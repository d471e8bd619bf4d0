"""Asks whether a container could start, while the one that it will replace still runs.

What cannot be found out is no reason to refuse: the real start decides then.
"""

import asyncio
import errno
import logging
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

from common import programs
from common.asyncio_tasks import run_in_own_thread
from common.errors import Invalid, describe
from worker.engine.config import devices
from worker.engine.config.etc_files import FILES
from worker.engine.model.container import Container
from worker.network.model import HostPort
from worker.runtime.cgroups import Hierarchy

LIMIT_S = 20.0
_ROOT = str(Path(__file__).resolve().parents[2])
# Without site-packages, Python starts in a fifth of the time.
_PROGRAM = (
    "import sys; sys.path.append(sys.argv[1]); from worker.runtime.init import trial; "
    "sys.exit(trial.main())"
)
_log = logging.getLogger(__name__)


def contested_ports(container: Container, others: list[Container]) -> tuple[HostPort, ...]:
    """Return the ports of `container` that no task may give up before the start."""
    tasks = [other for other in others if other.task and (other.live or other.sandbox)]
    service = _service(container)
    if any(other.record.network_mode == "host" and _service(other) == service for other in tasks):
        return ()  # the old task may listen at any port
    held = {(p.protocol, p.published) for t in tasks if t.sandbox for p in t.sandbox.host_ports}
    return tuple(p for p in container.record.host_ports if (p.protocol, p.published) not in held)


def _service(container: Container) -> str:
    return (container.config.labels or {}).get("com.docker.swarm.service.id", "")


def unknown_targets(container: Container, unmounted: set[str], *, remapped: bool) -> list[str]:
    """Return the targets of the mounts that a trial has to do without.

    In a user namespace, these include binds: a trial would create directories there with wrong
    owners. Nor may a trial create mount points within volumes and binds, which the old task still
    uses.
    """
    mounts = container.record.mounts
    live = tuple(f"{one.destination}/" for one in mounts if one.type in ("volume", "bind"))
    return [f"/etc/{name}" for name in FILES] + [
        point.destination
        for point in mounts
        if point.name in unmounted
        or (remapped and point.type == "bind")
        or point.destination.startswith(live)
    ]


def try_limits(hierarchy: Hierarchy, parent: str, resources: dict[str, Any]) -> None:
    """Raise Invalid if the kernel refuses the values of limits. Call it in a thread."""
    limits = {name: value for name, value in resources.items() if value and name != "devices"}
    try:
        if limits:
            devices.try_limits(hierarchy, parent, limits)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ERANGE):
            raise Invalid(error.strerror or str(error)) from error


async def try_process(configuration: dict[str, Any], unknown: list[str]) -> None:
    """Raise Invalid if the process would not get as far as its program (`init/trial.py`)."""
    command = [sys.executable, "-I", "-S", "-X", "utf8", "-c", _PROGRAM, _ROOT]
    question = msgspec.json.encode((configuration, unknown))

    try:
        # A process that waits for a file server does not end even if it is killed.
        async with asyncio.timeout(LIMIT_S + 1):
            done = await run_in_own_thread(lambda: programs.run(command, LIMIT_S, question))
    except (OSError, subprocess.SubprocessError) as error:
        _log.warning("cannot try the start of a container: %s", describe(error))
        return
    if done.returncode:
        said = done.stderr.decode(errors="replace")[-300:] or f"exit code {done.returncode}"
        _log.warning("cannot try the start of a container: %s", said)
    elif done.stdout:
        raise Invalid(done.stdout.decode(errors="replace")[:4000])
