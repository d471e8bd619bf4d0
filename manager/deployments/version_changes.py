"""Refuses to give a database's files to a major version that cannot read them. Does no I/O.

Managers do not see the files. Their version is that of the server that is known to have run on
them; after a stack's removal, the volume's record has it. If either version is unknown, nothing is
refused. The same holds for PostgreSQL on another distribution, where its indexes would be wrong.
"""

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import Conflict
from common.model.deployment import DATA, Deployment, Loss
from common.model.extension_labels import DATA_VERSION, STACK
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, Task, TaskState
from common.model.volume import DatabaseFiles, VolumeRecord
from common.reason_codes import Reason
from common.volumes import distributions, major_versions, service_kind
from common.volumes.image_settings import ImageSettings
from common.volumes.major_versions import MajorVersion
from manager.deployments import contents, history
from manager.deployments.data_losses import holds_data
from manager.deployments.data_mounts import DataMount, locate_database
from manager.orchestrator.node_waits import is_restarting
from manager.queries import ephemeral_data
from manager.queries.stacks import stack_objects
from manager.specs import local_volumes
from manager.store.view import Tx, View
from manager.volume_rules import records

_GUIDE = "docs/guides/stateful-services.md"
_REINDEX = "reindexdb --all"
_DUMPS = {
    major_versions.POSTGRESQL: "pg_dumpall",
    major_versions.MYSQL: "mysqldump",
    major_versions.MONGODB: "mongodump",
}


class _Server(NamedTuple):
    spec: ServiceSpec
    version: MajorVersion
    mount: DataMount
    directory: PurePosixPath  # within the volume of `mount`
    distribution: str  # only of PostgreSQL; "": unknown

    @property
    def files(self) -> DatabaseFiles:
        row = major_versions.ROWS[self.version.program]
        is_by_bytes = distributions.sorts_by_bytes(_container(self.spec).env)
        return DatabaseFiles(
            service=self.spec.name,
            program=self.version.program,
            version=self.version.number,
            subpath=str(self.mount.subpath),
            directory=str(self.directory),
            is_configured=not service_kind.classify_spec(self.spec, assumed=row).is_guess,
            distribution="" if is_by_bytes else self.distribution,
        )


def check_rollback(view: View, stack: StackSpec) -> None:
    """Raise Conflict if a database of the prepared `stack` could not read its files."""
    if texts := list(_Comparison(view, stack, {}).unreadable_files()):
        raise Conflict("\n".join(texts))


def check_service_rollback(view: View, stack: StackSpec) -> None:
    """Like `check_rollback`, for one service. That command cannot confirm `rollback_losses`."""
    check_rollback(view, stack)
    for old, new in _Comparison(view, stack, {}).rebuilt_indexes():
        raise Conflict(_order_refusal(old, new))


def rollback_losses(view: View, stack: StackSpec) -> list[Loss]:
    """Return a loss for each PostgreSQL that goes back to another distribution.

    A rollback has no compose file for the label with which a deployment goes on.
    """
    return [
        Loss(
            kind=DATA,
            subject=f"indexes of {new.spec.name}",
            text=f"{new.spec.name}: {_other_order(old, new)}",
            keep=f"if they were built on {old.distribution}, run afterwards: {_REINDEX}",
        )
        for old, new in _Comparison(view, stack, {}).rebuilt_indexes()
    ]


def refusals(view: View, stack: StackSpec, images: Mapping[str, ImageSettings]) -> list[str]:
    """Return a text for each database of the prepared `stack` that does not fit its files.

    `images` has the settings of those `unknown_images` that could be looked up.
    """
    comparison = _Comparison(view, stack, images)
    resorted = (pair for pair in comparison.other_distributions() if _needs_label(*pair))
    return [*comparison.unreadable_files(), *itertools.starmap(_order_refusal, resorted)]


def unknown_images(view: View, stack: StackSpec) -> list[ServiceSpec]:
    """Return the services whose new image may get a database's files, and has no task yet."""
    return _Comparison(view, stack, {}).unknown_images()


def as_stack(view: View, spec: ServiceSpec) -> StackSpec | None:
    """Return a stack with only `spec`, to check one service; None if that is never checked."""
    name = spec.labels.get(STACK, "")
    # Docker's clients make stacks, too, but no deployments. Theirs keep Swarm's meaning.
    if name and view.find(Deployment, stack=name):
        return StackSpec(name=name, services=(spec,))
    return None


def known_databases(view: View, stack: str) -> dict[str, list[DatabaseFiles]]:
    """Return the files with which a deployment compares its servers, by their volumes."""
    return _Comparison(view, StackSpec(name=stack), {}).databases_by_volume()


def recorded_databases(view: View, volume: str) -> list[DatabaseFiles]:
    """Return the files that removed stacks have left in `volume`."""
    record = records.get(view, volume)
    return [files for files in record.databases if files.generation == record.generation]


def record_versions(tx: Tx, stack: str) -> None:
    """Store the versions of its databases with the volumes of `stack`, before that is removed."""
    comparison = _Comparison(tx, StackSpec(name=stack), {})
    for name, databases in comparison.databases_by_volume().items():
        record = tx.get(VolumeRecord, name)
        if record is not None:
            stamped = (replace(files, generation=record.generation) for files in databases)
            tx.put(replace(record, databases=tuple(stamped)))


class _Comparison:
    """The database servers of a stack before and after a deployment."""

    def __init__(self, view: View, stack: StackSpec, images: Mapping[str, ImageSettings]) -> None:
        self._view = view
        self._stack = stack
        self._images = images
        services = stack_objects(view, stack.name, Service)
        self._deployed = {service.spec.name: service for service in services}

    def unreadable_files(self) -> Iterator[str]:
        for old, new in self._handovers:
            if self._refuses(new, old):
                yield _refusal(self._stack.name, old, new)

    def other_distributions(self) -> Iterator[tuple[DatabaseFiles, _Server]]:
        """Yield the files that keep their version, but get a server with another C library."""
        for old, new in self._handovers:
            is_same = _version(old) == new.version  # an upgrade builds its indexes anew
            if is_same and distributions.differ(old.distribution, new.distribution):
                yield old, new

    def rebuilt_indexes(self) -> Iterator[tuple[DatabaseFiles, _Server]]:
        """Yield those `other_distributions` in which a label has announced a REINDEX.

        Without one, the indexes still have the earlier order, and going back mends them.
        """
        for old, new in self.other_distributions():
            earlier = (s for s in self._earlier_servers() if s.mount.record == new.mount.record)
            if any(map(_is_announced, earlier)):
                yield old, new

    @functools.cached_property
    def _handovers(self) -> list[tuple[DatabaseFiles, _Server]]:
        servers = filter(None, map(self._server, self._changed()))
        found = ((self._find_files(new, self._earlier_servers()), new) for new in servers)
        return [(old, new) for old, new in found if old is not None]

    def unknown_images(self) -> list[ServiceSpec]:
        unknown = [s for s in self._changed() if self._settings(_container(s).image) is None]
        if not unknown:
            return []
        used = {old.mount.record for old in self._earlier_servers()}
        return [
            spec
            for spec in unknown
            if any(
                name in used or self._recorded(name)
                for name in local_volumes.volume_record_names(Service(id="", spec=spec))
            )
        ]

    def databases_by_volume(self) -> dict[str, list[DatabaseFiles]]:
        """Return all that is known of the volumes in which the stack has had a database."""
        candidates: dict[str, list[DatabaseFiles]] = {}
        for server in self._earlier_servers():
            candidates.setdefault(server.mount.record, []).append(server.files)
        return {
            name: _newest_of_each_directory([*files, *self._recorded(name)])
            for name, files in candidates.items()
        }

    def _changed(self) -> Iterator[ServiceSpec]:
        """Yield the services with files that get another image, or other files."""
        for spec in filter(_may_have_data, map(self._complete, self._stack.services)):
            service = self._deployed.get(spec.name)
            before = _image_and_mounts(self._complete(service.spec)) if service else None
            if before != _image_and_mounts(spec):
                yield spec

    def _complete(self, spec: ServiceSpec) -> ServiceSpec:
        return local_volumes.with_kept_volumes(spec, self._deployed.get(spec.name))

    def _refuses(self, new: _Server, old: DatabaseFiles) -> bool:
        """Say whether `new` cannot read `old`, and nothing shows that the files are others now."""
        image = _container(new.spec).image
        if major_versions.upgrades_by_itself(image, self._settings(image)):
            return False
        if not major_versions.cannot_read(new.version, _version(old)):
            return False
        label = new.spec.labels.get(DATA_VERSION, "").strip()
        stated = major_versions.parse_version(new.version.program, label)
        return stated is None or major_versions.cannot_read(new.version, stated)

    def _find_files(self, new: _Server, earlier: Iterable[_Server]) -> DatabaseFiles | None:
        """Return the files that `new` would get. `earlier` are newest first."""
        wanted = new.files
        for old in earlier:
            if old.mount.record == new.mount.record and _gets_files(wanted, old.files):
                return old.files if holds_data(self._view, old.mount) else None
        for files in self._recorded(new.mount.record):
            if _gets_files(wanted, files):
                return files if holds_data(self._view, new.mount) else None
        return None

    def _recorded(self, volume: str) -> list[DatabaseFiles]:
        return recorded_databases(self._view, volume)

    def _earlier_servers(self) -> Iterator[_Server]:
        """Yield the servers that are known to have run on their files, newest first."""
        for service in self._deployed.values():
            yield from self._running_servers(service)
        yield from self._past_servers()

    def _running_servers(self, service: Service) -> Iterator[_Server]:
        tasks = self._view.find(Task, service_id=service.id)
        # Without a health check, a server also counts as running while it refuses its files.
        failed = {_image(task) for task in tasks if task.status.state is TaskState.FAILED}
        for task in tasks:
            has_run = task.status.is_up or is_restarting(task)  # as after a reboot
            if not has_run or _image(task) in failed:
                continue
            server = self._server(replace(service.spec, task_template=task.spec))
            if server is None:
                continue
            if task.status.reason is Reason.HEALTHY or not self._is_about_to_fail(server):
                yield server

    def _is_about_to_fail(self, server: _Server) -> bool:
        """Say whether `server` would have been refused, had its version been known in time."""
        old = self._find_files(server, self._past_servers())
        return old is not None and self._refuses(server, old)

    def _past_servers(self) -> Iterator[_Server]:
        for deployment in history.list_deployments(self._view, self._stack.name):
            if deployment.has_served:
                specs = contents.unpack(deployment).stack.services
                yield from filter(None, map(self._server, specs))

    def _server(self, spec: ServiceSpec) -> _Server | None:
        if not _may_have_data(spec := self._complete(spec)):
            return None
        container = _container(spec)
        settings = self._settings(container.image)
        version = major_versions.image_version(container.image, settings)
        if version is None:
            return None
        row = major_versions.ROWS[version.program]
        # With another command, it is a client, or an entrypoint that may upgrade the files.
        is_server = service_kind.runs_image_command(container) or _start(spec) in self._scripts
        assumed = row if is_server else None
        is_sorted = version.program == major_versions.POSTGRESQL
        base = distributions.image_distribution(container.image, settings) if is_sorted else ""
        # The table comes second: a volume at its path has the files that the image is meant for.
        for image in (settings, None):
            kind = service_kind.classify_spec(spec, image, assumed=assumed)
            database = locate_database(spec, kind) if kind.database is row else None
            if database is not None and database.mount is not None:
                return _Server(spec, version, database.mount, database.directory, base)
        return None

    @functools.cached_property
    def _scripts(self) -> set[object]:
        """Return the `_start` of each service whose script starts its server out of sight.

        The script has run on the files and stays the same, and no other server has them.
        """
        before = [service.spec for service in self._deployed.values()]
        starts = set(map(_start, before))
        kinds = map(service_kind.classify_spec, (*before, *self._stack.services))
        served = {kind.data.mount.source for kind in kinds if kind.data is not None}
        return {
            _start(spec)
            for spec in self._stack.services
            if _start(spec) in starts and _is_start_script(self._complete(spec))
            if served.isdisjoint(mount.source for mount in _container(spec).mounts)
        }

    def _settings(self, image: str) -> ImageSettings | None:
        return self._images.get(image) or ephemeral_data.image_settings(self._tasks, image)

    @functools.cached_property
    def _tasks(self) -> list[Task]:
        services = (s for s in self._deployed.values() if _may_have_data(self._complete(s.spec)))
        return [
            task for service in services for task in self._view.find(Task, service_id=service.id)
        ]


def _may_have_data(spec: ServiceSpec) -> bool:
    return not spec.mode.is_job and bool(service_kind.writable_directories(_container(spec)))


def _start(spec: ServiceSpec) -> object:
    container = _container(spec)
    return spec.name, container.command, container.args


def _is_start_script(spec: ServiceSpec) -> bool:
    container = _container(spec)
    may_upgrade = any("upgrade" in word for word in (*container.command, *container.args))
    return service_kind.may_hide_server(spec) and not may_upgrade


def _needs_label(old: DatabaseFiles, new: _Server) -> bool:
    """A tag such as 17 moves to the next release of Debian by itself, and must not block fixes."""
    is_chosen = distributions.is_in_tag(_container(new.spec).image)
    is_harmful = distributions.sort_differently(old.distribution, new.distribution)
    return (is_chosen or is_harmful) and not _is_announced(new)


def _is_announced(new: _Server) -> bool:
    """Say whether the label of `new` names its distribution, so that its user knows of REINDEX."""
    stated = new.spec.labels.get(DATA_VERSION, "").strip().partition("-")[2]
    return bool(stated) and not distributions.differ(stated, new.distribution)


def _gets_files(new: DatabaseFiles, old: DatabaseFiles) -> bool:
    """Say whether `new` would look for its data where `old` is. Both are in one volume."""
    if new.directory == old.directory:
        return True
    # PostgreSQL's images have a directory for each version from 18 on, and stop at older ones.
    return not (new.is_configured or old.is_configured) and new.subpath == old.subpath


def _newest_of_each_directory(newest_first: Iterable[DatabaseFiles]) -> list[DatabaseFiles]:
    by_directory: dict[str, DatabaseFiles] = {}
    for files in newest_first:
        by_directory.setdefault(files.directory, files)
    return list(by_directory.values())


def _version(files: DatabaseFiles) -> MajorVersion:
    return MajorVersion(files.program, tuple(map(int, files.version.split("."))))


def _refusal(stack: str, old: DatabaseFiles, new: _Server) -> str:
    program = new.version.program
    service = old.service.removeprefix(f"{stack}_")
    volume = new.mount.path or new.mount.source
    dump = _DUMPS[program]
    lines = [
        f"{new.spec.name}: {program} {new.version.number} cannot read the files that version "
        f"{old.version} has written to {volume}, so nothing was changed."
    ]
    if stop := major_versions.next_stop(new.version, _version(old)):
        lines.append(f"Deploy version {stop} first, and complete that upgrade as {program} says.")
    else:
        lines += [
            f"Keep the old image for now, and copy the data ({_GUIDE}):",
            "  1. Add a second service with the new image and a new volume, and deploy.",
            f"  2. Stop all writers. Run {dump} in {service}, and load that into the second one.",
            f"  3. Give {service} the new image and volume, remove the second one, and deploy.",
        ]
    lines.append(
        f"If the files have version {new.version.number} by now, write {DATA_VERSION}: "
        f'"{new.version.number}" under deploy: labels:'
    )
    return "\n".join(lines)


def _other_order(old: DatabaseFiles, new: _Server) -> str:
    return (
        f"the image goes from {old.distribution} to {new.distribution}, whose C library can sort "
        f"text differently. The indexes in {new.mount.path or new.mount.source} would then miss "
        "rows, and accept duplicates"
    )


def _order_refusal(old: DatabaseFiles, new: _Server) -> str:
    name, number = new.spec.name, new.version.number
    suffix = "" if old.distribution == distributions.DEBIAN else f"-{old.distribution}"
    return "\n".join(
        [
            f"{name}: {_other_order(old, new)}, so nothing was changed.",
            f"Keep the distribution, as with postgres:{number}{suffix}. Or rebuild the indexes:",
            "  1. Stop all writers.",
            f'  2. Write {DATA_VERSION}: "{number}-{new.distribution}" under deploy: labels:, '
            "and deploy.",
            f"  3. In {name}, run REINDEX in each database: {_REINDEX}",
        ]
    )


def _image_and_mounts(spec: ServiceSpec) -> object:
    container = _container(spec)
    return container.image, {(mount.source, mount.target) for mount in container.mounts}


def _container(spec: ServiceSpec) -> ContainerSpec:
    return spec.task_template.container_spec or ContainerSpec()


def _image(task: Task) -> str:
    return ephemeral_data.spec_image(task.spec)
