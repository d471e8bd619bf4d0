"""What an image's own configuration says about its data. That beats the table of databases."""

import functools
import posixpath
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from common.model.task import ContainerSpec, Task
from common.volumes import server_commands
from common.volumes.database_table import DATABASES

# Among an image's variables: the server that its command starts. Empty: it is known to start none.
PROGRAM = "shoal.program"
DIRECTORY_VARIABLES = frozenset(
    name for one in DATABASES for name in one.settings.split() if not name.startswith("-")
)
_VARIABLES = (
    *sorted(DIRECTORY_VARIABLES),
    *(name for one in DATABASES for name in one.version_variables.split()),
    "PGTARGET",  # the image upgrades old files by itself
    "PG_VERSION",  # on Debian, it names the distribution's release
    "PG_SHA256",  # only the images for Alpine build PostgreSQL from its source
)
_LENGTH_MAX = 256


class ImageSettings(NamedTuple):
    """The VOLUME paths of an image, and its `telling_variables`."""

    volumes: tuple[str, ...] = ()
    env: tuple[str, ...] = ()

    @property
    def variables(self) -> dict[str, str]:
        return dict(entry.partition("=")[::2] for entry in self.env)


def telling_variables(
    env: Iterable[str], entrypoint: Sequence[str] | None = None, cmd: Sequence[str] | None = None
) -> tuple[str, ...]:
    """Return the few entries of `env` that describe a database, and PROGRAM. None is a secret."""
    by_name = {entry.partition("=")[0]: entry for entry in env if len(entry) <= _LENGTH_MAX}
    found = tuple(by_name[name] for name in _VARIABLES if name in by_name)
    return found + _program_variable(tuple(entrypoint or ()), tuple(cmd or ()))


@functools.lru_cache(maxsize=64)  # an agent asks at each look at a container
def _program_variable(entrypoint: tuple[str, ...], cmd: tuple[str, ...]) -> tuple[str, ...]:
    server = server_commands.find_server(entrypoint, cmd)
    if server is None or not server.is_main:
        return ()
    return (f"{PROGRAM}={posixpath.basename(server.words[0])}",)


def reported_settings(task: Task) -> ImageSettings:
    """Return what the node of `task` has reported of its image."""
    # A node reports on the container, and what the spec has put there says nothing about the image.
    container = task.spec.container_spec or ContainerSpec()
    own = {entry.partition("=")[0] for entry in container.env}
    if container.command or container.args:
        own.add(PROGRAM)
    env = tuple(entry for entry in task.status.image_env if entry.partition("=")[0] not in own)
    return ImageSettings(task.status.image_volumes, env)
