"""Keeps the /etc/resolv.conf of running containers up to date, unless somebody has edited it."""

import functools
import logging
from collections.abc import Iterable
from pathlib import Path

from common.errors import ShoalError
from worker.engine.model.container import Container
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Networks

log = logging.getLogger(__name__)


async def renew(networks: Networks, disk: ContainerStore, container: Container) -> None:
    """Renew the file of a container whose lock the caller holds. Errors are only logged."""
    if container.has_process and container.sandbox is not None:
        write = functools.partial(replace_if_unedited, disk.directory(container.id) / "resolv.conf")
        try:
            await networks.renew_resolv_conf(container.id, write)
        except (OSError, ShoalError) as error:
            log.warning("container %s keeps its old DNS settings: %s", container.name, error)


async def renew_all(
    networks: Networks, disk: ContainerStore, containers: Iterable[Container]
) -> None:
    for container in containers:
        async with container.lock:  # a start in progress may have read the old settings
            await renew(networks, disk, container)


def replace_if_unedited(path: Path, old: str, new: str) -> None:
    """Replace the text `old` of a file by `new`; leave any other text. Blocks. Raises OSError.

    The file is mounted in the container, so it cannot be replaced by another one. One write covers
    the old text, so that neither a reader nor a crash finds an empty file or old lines.
    """
    before, after = old.encode(), new.encode()
    with path.open("r+b", buffering=0) as file:
        if file.read(len(before) + 1) == before:
            file.seek(0)
            file.write(after.ljust(len(before), b"\n"))
            file.truncate(len(after))
