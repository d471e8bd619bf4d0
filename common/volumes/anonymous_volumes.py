"""Decides which anonymous volumes are worth keeping, and mounts them by name. Does no I/O.

A node names them for a task with `keeps_volumes`. The leader stores the names in
`Service.anonymous_volumes`, and adds them to the spec of each task, so that they get the care of
any named volume. The label `_ORIGIN` tells these mounts from those that the user has written.
"""

import posixpath
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath

from msgspec.structs import replace

from common.model import project_mounts
from common.model.mounts import Mount, VolumeOptions
from common.model.task import ContainerSpec

EDIT_PREFIX = "image:"  # in `TaskStatus.kept_files`, before an image's file that a task has changed
HELD_PREFIX = "held:"  # there, before an image's file that a written database has not got
APART_PREFIX = "apart:"  # there, before a volume in which the task has its own directory
COUNT_MAX = 32  # the most anonymous volumes that are kept for one service
_NAME_MAX = 200  # restores and moves add an ending
_ORIGIN = "shoal.anonymous"
_RENEWED = "shoal.renewed"
_IMAGE, _SERVICE = "image", "service"
_LOGS_AND_CACHES = ("/var/cache", "/var/log")
# Files there are no reason to tie a service to a node, or to stop it first.
_SCRATCH = ("/tmp", "/var/tmp", "/run", "/var/run", *_LOGS_AND_CACHES)


def lasting_paths(container: ContainerSpec, image_volumes: Iterable[str]) -> list[str]:
    """Return the mount points of the anonymous volumes that may hold persistent data."""
    mounts = {clean(mount.target): mount for mount in without_names(container).mounts}
    projects = {clean(mount.target) for mount in project_mounts.from_spec(container)}
    code = projects | {path for path, mount in mounts.items() if mount.type == "bind"}
    memory = [path for path, mount in mounts.items() if mount.type == "tmpfs"]
    declared = {clean(path) for path in image_volumes if path}
    if not any("--configsvr" in word for word in (*container.command, *container.args)):
        declared.discard("/data/configdb")  # only MongoDB's config servers use it
    paths = declared - mounts.keys() - projects
    # Within a project's directory, such a mount only uncovers the files of the present image.
    paths |= {
        path
        for path, mount in mounts.items()
        if _is_plain_anonymous(mount) and (path in declared or not _is_within(path, code))
    }
    return [
        path
        for path in sorted(paths)
        if not _is_within(path, (*_SCRATCH, *memory))
        if posixpath.basename(path) != "node_modules" and "{{" not in path
    ]


def is_for_logs_or_caches(path: str) -> bool:
    return _is_within(clean(path), _LOGS_AND_CACHES)


def volume_name(service: str, path: str) -> str:
    """Return the name of the volume that the service with this full name gets at `path`."""
    return "-".join([service, *re.findall(r"[A-Za-z0-9_.]+", path)])


def is_usable_name(name: str) -> bool:
    return len(name) <= _NAME_MAX and bool(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]+", name))


def with_names(container: ContainerSpec, names: Mapping[str, str]) -> ContainerSpec:
    """Return `container` with the volume `names[path]` at each path that has no other source."""
    container = without_names(container)
    left = dict(names)
    for copy in project_mounts.from_spec(container):
        left.pop(clean(copy.target), None)
    mounts = []
    for mount in container.mounts:
        name = left.pop(clean(mount.target), "")
        is_named = name and _is_plain_anonymous(mount)
        mounts.append(_named(mount, name, _SERVICE) if is_named else mount)
    mounts += (_named(Mount(target=path), name, _IMAGE) for path, name in sorted(left.items()))
    return replace(container, mounts=tuple(mounts))


def without_names(container: ContainerSpec) -> ContainerSpec:
    """Return `container` as its user has written it."""
    if not any(map(is_kept, container.mounts)):
        return container
    own = (mount for mount in container.mounts if _origin(mount) != _IMAGE)
    return replace(container, mounts=tuple(map(_unnamed, own)))


def given_names(container: ContainerSpec) -> dict[str, str]:
    """Return the names that `with_names` has mounted, by path."""
    return {clean(mount.target): mount.source for mount in container.mounts if is_kept(mount)}


def has_kept_label(labels: Mapping[str, str]) -> bool:
    """Say whether `labels` are those of a mount from `with_names`."""
    return _ORIGIN in labels


def is_kept(mount: Mount) -> bool:
    """Say whether `mount` has its source from `with_names`."""
    return bool(_origin(mount))


def is_renewed(mount: Mount) -> bool:
    """Say whether release 0.7.0 has made `mount` for one task, as the image has code there."""
    return mount.volume_options is not None and _RENEWED in mount.volume_options.labels


def clean(path: str) -> str:
    return posixpath.normpath(f"/{path.lstrip('/')}")


def _origin(mount: Mount) -> str:
    return mount.volume_options.labels.get(_ORIGIN, "") if mount.volume_options else ""


def _named(mount: Mount, name: str, origin: str) -> Mount:
    options = mount.volume_options or VolumeOptions()
    labels = options.labels | {_ORIGIN: origin}
    return replace(mount, source=name, volume_options=replace(options, labels=labels))


def _unnamed(mount: Mount) -> Mount:
    options = mount.volume_options
    if options is None or not is_kept(mount):
        return mount
    labels = {key: value for key, value in options.labels.items() if key != _ORIGIN}
    options = replace(options, labels=labels)
    return replace(mount, source="", volume_options=None if options == VolumeOptions() else options)


def _is_plain_anonymous(mount: Mount) -> bool:
    has_driver = mount.volume_options is not None and mount.volume_options.driver_config
    return mount.type == "volume" and not (mount.source or mount.read_only or has_driver)


def _is_within(path: str, directories: Iterable[str]) -> bool:
    return any(map(PurePosixPath(path).is_relative_to, directories))
