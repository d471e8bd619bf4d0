"""Says what the settings of Redis, or of a fork, show about its data. Does no I/O."""

import enum
import re
from collections.abc import Mapping

from common.model import project_mounts
from common.model.extension_labels import STATEFUL
from common.model.task import ContainerSpec
from common.volumes import anonymous_volumes
from common.volumes.database_table import REDIS
from common.volumes.image_settings import ImageSettings
from common.volumes.service_kind import classify

_SAVES = re.compile(r"""(appendonly|aof_enabled)\W+yes|--save ["']?\d""", re.IGNORECASE)
_TAG = re.compile(r"(?:.*/)?(redis|valkey):(\d+)(?:\.(\d+))?[^/]*$")
_NAMES_FILES = re.compile(r"--dir\b|\.conf\b", re.IGNORECASE)


class Persistence(enum.Enum):
    """Whether the user wants the data to last. Redis writes a dump even if nobody asks for one."""

    REQUESTED = enum.auto()  # by an option, a variable or the label shoal.stateful
    POSSIBLE = enum.auto()  # it has a mount or a file of settings
    DEFAULT = enum.auto()


def find_persistence(
    labels: Mapping[str, str], container: ContainerSpec | None, image: ImageSettings | None = None
) -> Persistence | None:
    """Return what the settings show, or None if `container` runs another program."""
    if container is None or classify({}, container, image).database is not REDIS:
        return None
    settings = " ".join((*container.command, *container.args, *container.env))
    if _SAVES.search(settings) or labels.get(STATEFUL, "").strip() == "on":
        return Persistence.REQUESTED
    if _has_files(container) or _NAMES_FILES.search(settings):
        return Persistence.POSSIBLE
    return Persistence.DEFAULT


def _has_files(container: ContainerSpec) -> bool:
    mounts = anonymous_volumes.without_names(container).mounts
    return bool(mounts or container.configs or project_mounts.from_spec(container))


def may_be_cache(labels: Mapping[str, str], container: ContainerSpec | None) -> bool:
    """Say whether this is a Redis that starts empty instead of waiting for its dump's node."""
    if container is None or _has_files(container):
        return False  # this is asked for each volume, and classifying all mounts takes long
    return find_persistence(labels, container) is Persistence.DEFAULT


def may_set_dump_aside(labels: Mapping[str, str], container: ContainerSpec, writer: str) -> bool:
    """Say whether this Redis starts empty if it cannot read a dump of the program `writer`.

    One with explicit persistence does so only if its tag names the same program, as in a downgrade.
    """
    persistence = find_persistence(labels, container)
    if persistence is not Persistence.REQUESTED:
        return persistence is not None
    program, _ = tag_version(container.image)
    return bool(program) and program == writer and labels.get(STATEFUL, "").strip() != "on"


def tag_version(image: str) -> tuple[str, tuple[int, ...]]:
    """Return "redis" or "valkey" and up to two numbers of its version, if `image` names them."""
    found = _TAG.match(image)
    return (found[1], tuple(map(int, filter(None, found.groups()[1:])))) if found else ("", ())
