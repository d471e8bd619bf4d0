"""Finds the paths whose files a service of a stack loses with each task. Does no I/O.

A single replica from a compose file keeps its anonymous volumes (`kept_files.py`). Those of other
tasks are new each time, as in Swarm, which people who know Compose do not expect.
"""

import itertools
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePosixPath

from common.model import extension_labels, project_mounts
from common.model.mounts import Mount
from common.model.remedy import OR, Words
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task, TaskSpec
from common.protocol.problem import Problem
from common.volumes import anonymous_volumes
from common.volumes.anonymous_volumes import clean
from common.volumes.image_settings import ImageSettings, reported_settings
from common.volumes.service_kind import ServiceKind, classify, classify_task
from manager.specs.local_volumes import ANYWHERE, anonymous_names, is_stateful, may_be_cache
from manager.store.view import View


def warnings(view: View, service: Service) -> list[str]:
    """Return a warning for each path, as far as the tasks of `service` have shown its image."""
    tasks = view.find(Task, service_id=service.id)
    risks = [] if may_be_cache(service.spec) else task_data_loss_risks(service, tasks)
    return list(map(_as_warning, risks))


def deployment_warnings(
    service: Service, declared: ImageSettings | None, *, keeps_volumes: bool
) -> list[str]:
    """Return `data_loss_risks` for a command's output. Those of a cache are left to `shoal why`."""
    if may_be_cache(service.spec):
        return []
    return list(map(_as_warning, data_loss_risks(service, declared, keeps_volumes=keeps_volumes)))


def _as_warning(risk: Problem) -> str:
    return f"{risk.name} {risk.text}: {risk.reasons[0]}; {risk.remedy!s}"


def task_data_loss_risks(service: Service, tasks: Sequence[Task]) -> list[Problem]:
    declared = image_settings(tasks, spec_image(service.spec.task_template))
    placed = [task for task in tasks if task.status.state.has_node]
    if not placed or not placed[-1].keeps_volumes:
        return data_loss_risks(service, declared, keeps_volumes=False)
    status = placed[-1].status
    renewed = set(map(clean, status.image_volumes)) - status.anonymous_volumes.keys()
    return data_loss_risks(service, declared, keeps_volumes=True, renewed=renewed)


def image_settings(tasks: Sequence[Task], image: str = "") -> ImageSettings | None:
    """Return the image's settings from the last task with a container, of `image` if it is given.

    Return None if there is no such task.
    """
    for task in reversed(tasks):
        if task.status.container_status is not None and image in ("", spec_image(task.spec)):
            return reported_settings(task)
    return None


def spec_image(spec: TaskSpec) -> str:
    return (spec.container_spec or ContainerSpec()).image


def may_hold_data(spec: ServiceSpec) -> bool:
    """Whether the files of `spec` may matter.

    Jobs and global services mostly run a server's image as a client or an agent.
    """
    return (
        extension_labels.STACK in spec.labels
        and spec.mode.name == "replicated"
        and spec.labels.get(extension_labels.VOLUMES) != ANYWHERE
    )


def data_loss_risks(
    service: Service,
    declared: ImageSettings | None,
    *,
    keeps_volumes: bool,
    renewed: Collection[str] = (),
) -> list[Problem]:
    """Return what the tasks of `service` lose, if their image has the settings `declared`.

    `renewed` are the paths at which a node has not kept the image's volume.
    """
    if not may_hold_data(spec := service.spec):
        return []
    container = spec.task_template.container_spec or ContainerSpec()
    if not (paths := ephemeral_paths(spec.labels, container, declared)):
        return []
    kept = set(anonymous_names(service)) if spec.mode.is_single else set()
    if keeps_volumes and spec.mode.is_single:
        kept |= {*anonymous_volumes.lasting_paths(container, declared.volumes if declared else ())}
    kept |= anonymous_volumes.given_names(container).keys()
    return [
        _risk(service, container, path, reason)
        for path, reason in paths.items()
        if path not in kept or path in renewed
    ]


def _risk(service: Service, container: ContainerSpec, path: str, reason: str) -> Problem:
    text = f"loses the files in {path} whenever its task is replaced"
    remedy = _remedy(service.spec, path, _mounts(container))
    slots = [one.slot for one in service.anonymous_volumes if one.is_mounted and one.target == path]
    if slots and not service.spec.mode.is_single:
        text = (
            f"keeps the files in {path} only for replica {slots[0]}, so the others start without "
            "them, and may lose their own"
        )
        one_replica = "if all clients need the same files, go back to one replica"
        # Several servers are refused on a named volume.
        remedy = one_replica if is_stateful(service) else one_replica + OR + remedy
    return Problem.for_service(service, text, remedy, [reason], "warning")


def _mounts(container: ContainerSpec) -> dict[str, Mount]:
    mounts = {clean(mount.target): mount for mount in container.mounts}
    for own in project_mounts.from_spec(container):  # in the compose file, these are bind mounts
        if own.kind == "copy" or clean(own.target) in mounts:
            mounts[clean(own.target)] = Mount(
                type="bind", source=own.source or ".", target=own.target, read_only=own.read_only
            )
    return mounts


def ephemeral_paths(
    labels: Mapping[str, str], container: ContainerSpec, declared: ImageSettings | None
) -> dict[str, str]:
    """Return each path whose files end with a task, and why. `declared` is None if unknown."""
    found, mounts = {}, _mounts(container)
    paths = set(map(clean, filter(None, (declared or ImageSettings()).volumes)))
    kind = classify(labels, container, declared)
    if declared is not None and kind.database is not None:
        if path := _unmounted_data(container, kind, paths):
            verb = "probably has" if kind.is_guess else "has"
            found[path] = f"its database {verb} its data there, and no volume holds it"
        paths -= _volumes_around_data(container, kind, paths)
    if not any("--configsvr" in word for word in (*container.command, *container.args)):
        paths.discard("/data/configdb")  # only MongoDB's config servers use it
    for path in sorted({*mounts, *paths}):
        if reason := _reason(path, mounts.get(path), _mount_above(path, mounts)):
            found[path] = reason
    return found


def _mount_above(path: str, mounts: Mapping[str, Mount]) -> Mount | None:
    while path := path.rpartition("/")[0]:
        if path in mounts:
            return mounts[path]
    return None


def ephemeral_database_path(labels: Mapping[str, str], task: Task) -> str:
    """Return the path of a stateful service's data if that ends with `task`, or ""."""
    declared = reported_settings(task)
    container = task.spec.container_spec or ContainerSpec()
    kind = classify_task(task, labels)
    if not kind.is_database_server:
        return ""
    lost = ephemeral_paths(labels, container, declared)
    if kind.database is None:
        # It is stateful by its label alone, so any anonymous volume may hold its data.
        return next(iter(lost), "")
    for directory in map(PurePosixPath, kind.data_directories):
        above = filter(directory.is_relative_to, (*lost, *_mounts(container)))
        if path := max(above, key=len, default=""):
            return path if path in lost else ""
    return ""


def _volumes_around_data(
    container: ContainerSpec, kind: ServiceKind, declared: Collection[str]
) -> set[str]:
    """Return the VOLUME paths that hold no data, as the data directory in them has a mount."""
    directory = PurePosixPath(kind.configured_directory)
    holders = [PurePosixPath(path) for path in _mounts(container) if directory.is_relative_to(path)]
    return {path for path in declared if any(PurePosixPath(path) in h.parents for h in holders)}


def _unmounted_data(container: ContainerSpec, kind: ServiceKind, declared: Collection[str]) -> str:
    """Return the data directory of the database, if neither a mount nor a VOLUME holds it."""
    words = (*container.command, *container.args)
    if ("--save", "") in itertools.pairwise(words) and "yes" not in words:  # Redis as a cache
        return ""
    possible = kind.data_directories
    if kind.is_guess and len(possible) > 1 and (declared or kind.data_mounts):
        return ""  # the image or a configuration file may name one of them
    volumes = {*_mounts(container), *declared}
    if any(PurePosixPath(one).is_relative_to(path) for one in possible for path in volumes):
        return ""
    return possible[0]


def _reason(path: str, own: Mount | None, above: Mount | None) -> str:
    """Return why `path` loses files that may matter, or ""."""
    if above is not None and above.type == "tmpfs":
        return ""
    if own is not None:
        # Under a bind mount, an anonymous volume is the usual way to show the image's own files.
        is_mask = path.endswith("/node_modules") or (above is not None and above.type == "bind")
        is_lost = _is_anonymous(own) and not own.read_only and not is_mask
        return "the volume at this path has no name" if is_lost else ""
    if above is not None and above.source:
        return f"its image declares a VOLUME there, which the mount at {above.target} does not hold"
    return "its image declares a VOLUME there"


def _remedy(spec: ServiceSpec, path: str, mounts: dict[str, Mount]) -> Words:
    service = spec.name.removeprefix(f"{spec.labels[extension_labels.STACK]}_")
    # With the whole path, the name is unlikely to be that of another volume.
    name = anonymous_volumes.volume_name(service, path)
    written, instead = path.replace("$", "$$"), " in place of that one" if path in mounts else ""
    label = f"{extension_labels.VOLUMES}: {ANYWHERE}"
    scratch = f'if all files of the service are scratch, write "{label}" under deploy: labels:'
    # The label would also let tasks start without the files of their other volumes.
    if any(mount.source and not mount.read_only for mount in mounts.values()):
        scratch = f'if the files are scratch, write "tmpfs: {written}" in the service{instead}'
    return (
        f'write "- {name}:{written}" in the volumes of the service{instead}, and '
        f'"{name}:" in those of the file (it starts empty, so first copy out what you '
        "need)" + OR + scratch
    )


def _is_anonymous(mount: Mount) -> bool:
    """With options, the files are elsewhere, as with NFS, or in memory on purpose."""
    driver = mount.volume_options.driver_config if mount.volume_options else None
    return mount.type == "volume" and not mount.source and not (driver and driver.options)
