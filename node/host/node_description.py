"""Describes this node to the managers: its name, platform, capacity and labels."""

import base64
import os
import platform
import random
import socket
from collections.abc import Iterable
from pathlib import Path

from common import generic_resources
from common.config import DaemonConfig
from common.crypto.der import subject_and_key
from common.disk import atomic_files
from common.errors import Unavailable
from common.model.container import LOG_DRIVERS
from common.model.node import EngineDescription, EnginePlugin, NodeDescription, TLSInfo
from common.model.task import SECOND, Platform, Resources
from worker.runtime.cgroups.machine_memory import machine_memory

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_UNKNOWN = "unknown"  # used if the kernel's boot id cannot be read

_PLUGINS = (
    *(("Log", name) for name in LOG_DRIVERS),
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "none"),
    ("Network", "overlay"),
)


def describe_node(
    config: DaemonConfig, version: str, tls_info: TLSInfo, volume_drivers: Iterable[str]
) -> NodeDescription:
    """Return the description of this machine: its platform, total capacity, plugins and labels.

    The capacity includes the resources that tasks have reserved.
    """
    plugins = (*_PLUGINS, *(("Volume", name) for name in volume_drivers))
    return NodeDescription(
        hostname=config.hostname or socket.gethostname(),
        platform=Platform(architecture=platform.machine(), os="linux"),
        resources=Resources(
            nano_cpus=(os.cpu_count() or 1) * SECOND,
            memory_bytes=machine_memory(),
            generic_resources=generic_resources.parse(config.node_generic_resources),
        ),
        engine=EngineDescription(
            engine_version=version,
            labels=config.labels,
            plugins=tuple(EnginePlugin(type=kind, name=name) for kind, name in plugins),
        ),
        tls_info=tls_info,
        service_rights=config.service_rights,
    )


def boot_id(run_dir: Path, rng: random.Random) -> tuple[str, bool]:
    """Return an id that changes with each boot of the machine, and whether it is new.

    Call it in a thread: it blocks.

    The id is in a file in `run_dir`, which a reboot usually deletes. The file also contains the
    kernel's boot id. If this has changed, there was a reboot. The kernel's id alone is not enough:
    if daemons run in containers, all containers of a machine have the same kernel.

    Raises Unavailable if the file cannot be read, because a new id would restart all tasks. Also
    raises Unavailable if a new file cannot be written.
    """
    kernel = _kernel_boot_id()
    path = run_dir / "boot"
    try:
        known, _, own = path.read_text(errors="replace").strip().partition(" ")
        if own and kernel in (known, _UNKNOWN):
            return own, False
    except FileNotFoundError:
        pass
    except OSError as error:
        raise Unavailable(
            f"cannot read {path}: {error.strerror}; repair the disk and restart shoald"
        ) from error
    own = f"{rng.getrandbits(64):016x}"
    try:
        atomic_files.replace(path, f"{kernel} {own}\n".encode(), mode=0o600)
    except OSError as error:
        raise Unavailable(
            f"cannot write {path}: {error.strerror}; free some space there and restart shoald"
        ) from error
    return own, True


def _kernel_boot_id() -> str:
    try:
        return BOOT_ID.read_text().strip()
    except OSError:
        return _UNKNOWN


def tls_info(trusted: bytes, issuer: bytes = b"") -> TLSInfo:
    """Return the trusted roots and the issuer of this node's certificate, as Docker's API has them.

    `issuer` is the CA certificate that signed this node's certificate; if it is empty, `trusted` is
    used.
    """
    subject, key = subject_and_key(issuer or trusted)
    return TLSInfo(
        trust_root=trusted.decode(),
        cert_issuer_subject=base64.b64encode(subject).decode(),
        cert_issuer_public_key=base64.b64encode(key).decode(),
    )
