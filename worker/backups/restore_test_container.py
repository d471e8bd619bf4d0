"""Describes a copy of a task's container that cannot reach anything of production."""

import os
import shutil
import stat
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import asdict, replace

from common.errors import Conflict
from common.health.health_rules import LATE_CHECK_LABEL
from common.model.container import ContainerCreate, HostConfig, LogConfig
from common.model.mounts import Mount
from worker.engine.config.container_settings import HOST_GATEWAY
from worker.engine.health import is_checked_late
from worker.engine.model.container import ContainerRecord, MountPoint
from worker.volumes.directories import DATA

SERVICE_NAME = "com.docker.swarm.service.name"
_COPY_MAX = 16 << 20  # of a file that is mounted writable, such as a configuration
# Only these settings are taken over, so that a new one cannot open a way to production.
_INHERITED_SETTINGS = (
    *("memory", "memory_swap", "memory_swappiness", "nano_cpus", "pids_limit", "ulimits"),
    *("cap_add", "cap_drop", "security_opt", "group_add", "readonly_rootfs", "init", "sysctls"),
    *("shm_size", "tmpfs", "runtime"),
)


def restore_test_config(
    record: ContainerRecord, scratch: Path, restored: Collection[str], run_dir: Path
) -> ContainerCreate:
    """Return the copy's settings. `scratch` has the `restored` volumes. This function blocks."""
    host = record.host_config
    mounts = [mount for mount in host.mounts or () if mount.type == "tmpfs"]
    for number, point in enumerate(record.mounts):
        if point.type == "volume" and point.name in restored:
            mounts.append(_bind(_inside(scratch / point.name / DATA, point), point))
        elif point.type == "volume":
            mounts.append(Mount(type="volume", target=point.destination))
        elif point.type == "bind":
            mounts += _instead_of_bind(point, scratch / f".{record.id}-{number}", run_dir)
    # A health check may call its own service by name.
    names = {record.config.hostname, (record.config.labels or {}).get(SERVICE_NAME, "")}
    names |= {alias for network in record.attachments for alias in network.aliases}
    hosts = [line for line in host.extra_hosts or () if not line.endswith(HOST_GATEWAY)]
    own = {network.address.partition("/")[0] for network in record.attachments}
    names |= {line.partition(":")[0] for line in hosts if line.partition(":")[2] in own}
    hosts = [line for line in hosts if line.partition(":")[2] not in own]
    hosts += [f"{name}:127.0.0.1" for name in sorted(names) if name]
    config = replace(
        record.config,
        image=record.image_id,
        entrypoint=(record.path,),
        cmd=record.args,
        labels={LATE_CHECK_LABEL: ""} if is_checked_late(record) else {},
    )
    return ContainerCreate(
        **asdict(config),
        host_config=HostConfig(
            **{name: getattr(host, name) for name in _INHERITED_SETTINGS},
            network_mode="none",
            mounts=tuple(mounts),
            extra_hosts=tuple(hosts),
            log_config=LogConfig(type="json-file", config={"max-size": "1m", "max-file": "2"}),
            cpu_shares=256,
            blkio_weight=10,
            oom_score_adj=1000,  # if memory is short, the kernel kills the copy first
        ),
    )


def copy_permissions(
    original: ContainerRecord, trial: ContainerRecord, plain: Collection[str]
) -> None:
    """Give empty volumes the owner and mode of what they replace. This function blocks.

    Of the original's volumes, only those in `plain` are read: others may be unmounted, or hang.
    """
    sources = {
        point.destination: point.source
        for point in original.mounts
        if point.type == "bind" or (point.name in plain and not point.subpath)
    }
    for point in trial.mounts:
        if point.type == "volume" and (source := sources.get(point.destination)):
            info = os.stat(source)
            os.chown(point.source, info.st_uid, info.st_gid)
            shutil.copystat(source, point.source)


def _bind(source: Path, point: MountPoint) -> Mount:
    target = point.destination
    return Mount(type="bind", source=str(source), target=target, read_only=point.read_only)


def _inside(data: Path, point: MountPoint) -> Path:
    found = Path(os.path.realpath(data / point.subpath))
    if not (found.is_relative_to(data) and found.exists()):
        raise Conflict(f"the backup of volume {point.name} lacks the subpath {point.subpath}")
    return found


def _instead_of_bind(point: MountPoint, copy: Path, run_dir: Path) -> list[Mount]:
    source = Path(os.path.realpath(point.source))
    info = source.stat()
    if stat.S_ISDIR(info.st_mode):
        # A read-only mount does not keep anybody from connecting to the sockets in it.
        places = Path("/run"), Path(os.path.realpath(run_dir))
        has_sockets = any(source.is_relative_to(at) or at.is_relative_to(source) for at in places)
        if point.read_only and not has_sockets:
            return [_bind(source, point)]
        return [Mount(type="volume", target=point.destination)]
    if not stat.S_ISREG(info.st_mode):
        return []
    if point.read_only:
        return [_bind(source, point)]
    copy.touch()
    if info.st_size <= _COPY_MAX:
        shutil.copyfile(source, copy)
    os.chown(copy, info.st_uid, info.st_gid)
    copy.chmod(stat.S_IMODE(info.st_mode))
    return [_bind(copy, point)]
