"""Asks whether a container could start, while the one that it will replace still runs.

What cannot be found out is no reason to refuse: the real start decides then.
"""

import asyncio
import errno
import logging
import socket
from typing import Any

import msgspec

from common import legacy_messages, subprocesses
from common.errors import Invalid, describe_error
from worker.engine.config import devices
from worker.engine.config.etc_files import FILES
from worker.engine.model.container import Container
from worker.network.model import HostPort
from worker.runtime.cgroups import Hierarchy
from worker.runtime.init.exec import TRIAL_S, VERDICT, parse_failure
from worker.runtime.shim_client import ShimClient, ShimError

_log = logging.getLogger(__name__)


def ports_to_check(container: Container, others: list[Container]) -> tuple[HostPort, ...]:
    """Return the ports of `container` that no task may give up before the start."""
    tasks = [other for other in others if other.task_id and (other.has_process or other.sandbox)]
    service = _service(container)
    if any(other.record.network_mode == "host" and _service(other) == service for other in tasks):
        return ()  # the old task may listen at any port
    held = {(p.protocol, p.published) for t in tasks if t.sandbox for p in t.sandbox.host_ports}
    return tuple(p for p in container.record.host_ports if (p.protocol, p.published) not in held)


def _service(container: Container) -> str:
    return (container.config.labels or {}).get("com.docker.swarm.service.id", "")


def unavailable_mount_targets(
    container: Container, unmounted: set[str], *, remapped: bool
) -> list[str]:
    """Return the targets of the mounts that a trial has to do without.

    In a user namespace, these include binds: a trial would create directories there with wrong
    owners. Nor may a trial create mount points within volumes and binds, which the old task still
    uses.
    """
    mounts = container.record.mounts
    live = tuple(f"{one.destination}/" for one in mounts if one.type in ("volume", "bind"))
    files = [f"/etc/{name}" for name in FILES]
    files += [one.destination for one in container.record.files if one.destination.startswith(live)]
    return files + [
        point.destination
        for point in mounts
        if point.name in unmounted
        or (remapped and point.type == "bind")
        or point.destination.startswith(live)
    ]


def probe_cgroup_limits(hierarchy: Hierarchy, parent: str, resources: dict[str, Any]) -> None:
    """Raise Invalid if the kernel refuses the values of limits. Call it in a thread."""
    limits = {name: value for name, value in resources.items() if value and name != "devices"}
    try:
        if limits:
            devices.probe_io_limits(hierarchy, parent, limits)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ERANGE):
            raise Invalid(error.strerror or str(error)) from error


async def dry_run_process(
    shim: ShimClient, configuration: dict[str, Any], unknown: list[str]
) -> None:
    """Raise Invalid if the process would not get as far as its program (`init/trial.py`).

    Raises Unavailable while there is no shim.
    """
    try:
        # A process that waits for a file server may not end even if it is killed.
        async with asyncio.timeout(TRIAL_S + 1):
            report = parse_failure(await _ask(shim, msgspec.json.encode((configuration, unknown))))
    except (OSError, ShimError) as error:
        _log.warning("cannot try the start of a container: %s", describe_error(error))
        return
    if report is None or report.code != VERDICT:
        said = report.message if report else "the trial was killed"
        _log.warning("cannot try the start of a container: %s", said)
    elif report.message:
        raise Invalid(report.message, reason=legacy_messages.task_reason("", report.message))


async def _ask(shim: ShimClient, question: bytes) -> bytes:
    """Return the trial's report, when its process has ended."""
    ours, theirs = socket.socketpair()
    with ours:
        with theirs, subprocesses.open_memfd(question) as file:
            await shim.request("try", (file.fileno(), theirs.fileno()))
        ours.setblocking(False)
        report = b""
        while data := await asyncio.get_running_loop().sock_recv(ours, 4096):
            report += data
        return report
