"""Lists the places at which the services of a stack have files, and compares them. Does no I/O."""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from common.compose.renamed_volumes import VolumeRename, decode_renames
from common.compose.stack_labels import MountDecision, decode_mount_decisions
from common.errors import Invalid
from common.model import project_mounts
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.project_mounts import normalize_target
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec
from common.volumes.database_table import DatabaseKind
from common.volumes.service_kind import ServiceKind, classify_spec
from manager.specs import extensions, local_volumes
from manager.volume_rules import consumers

_TOP = PurePosixPath()


class DataMount(NamedTuple):
    """What a service has at one path of its containers."""

    service: str
    images: frozenset[str]  # the repository and the digest
    target: PurePosixPath
    record: str = ""  # name of the volume's record; "": the files end with each task
    source: str = ""  # as in the spec
    subpath: PurePosixPath = _TOP
    path: str = ""  # the relative path in the compose file
    is_file: bool = False
    is_writable: bool = False
    is_cache: bool = False  # the service's label allows it to start without the files
    is_state: bool = False  # a stateful service may have its data there
    driver: DriverConfig | None = None

    @property
    def place(self) -> tuple[str, PurePosixPath]:
        return self.record, self.subpath

    @property
    def is_bind(self) -> bool:
        return self.source.startswith("/")

    def shares_files(self, other: "DataMount") -> bool:
        return self.record == other.record and _overlap(self.subpath, other.subpath)

    def overlaps_target(self, other: "DataMount") -> bool:
        return _overlap(self.target, other.target)


class Database(NamedTuple):
    """A known database server. `directory` is that of its data, within the volume of `mount`."""

    service: str
    kind: DatabaseKind
    mount: DataMount | None
    directory: PurePosixPath

    @property
    def place(self) -> tuple[str, PurePosixPath]:
        return self.mount.record if self.mount is not None else "", self.directory


class StackData(NamedTuple):
    """The mounts and the databases of a stack."""

    services: frozenset[str]
    mounts: list[DataMount]
    databases: list[Database]


def read_decisions(labels: Mapping[str, str]) -> dict[str, MountDecision]:
    """Return the decisions in a stack's labels. A damaged label must not block its replacement."""
    with contextlib.suppress(Invalid):
        return decode_mount_decisions(labels)
    return {}


def read_renames(labels: Mapping[str, str]) -> dict[str, VolumeRename]:
    """Like `read_decisions`, for renamed volumes."""
    with contextlib.suppress(Invalid):
        return decode_renames(labels)
    return {}


def describe_stack_data(specs: Iterable[ServiceSpec], labels: Mapping[str, str]) -> StackData:
    """Return where `specs` have files. `labels` are those of their stack."""
    files = {path for path, decision in read_decisions(labels).items() if decision.is_file}
    specs = [spec for spec in specs if not consumers.is_helper_job(spec)]
    data = StackData(frozenset(spec.name for spec in specs), [], [])
    for spec in sorted(specs, key=lambda spec: spec.name):
        container = spec.task_template.container_spec or ContainerSpec()
        mounts = [
            mount._replace(is_file=mount.path in files) for mount in _data_mounts(spec, container)
        ]
        data.mounts.extend(mounts)
        if (database := locate_database(spec, classify_spec(spec))) is not None:
            data.databases.append(database)
    return data


def _data_mounts(spec: ServiceSpec, container: ContainerSpec) -> Iterator[DataMount]:
    images = frozenset(consumers.image_repo_and_digest(container.image))
    entries = {_target(entry.target): entry for entry in project_mounts.from_spec(container)}
    names = local_volumes.sources_by_mount_path(Service(id="", spec=spec))
    is_cache = extensions.parse_stored(spec).volumes == local_volumes.ANYWHERE
    state = classify_spec(spec).data_mounts
    for target, entry in entries.items():
        if entry.kind == "copy":
            yield DataMount(spec.name, images, target, path=entry.source)
    for mount in container.mounts:
        target = _target(mount.target)
        if mount.type in ("bind", "cluster") and mount.target not in names:
            continue
        options = mount.volume_options or VolumeOptions()
        yield DataMount(
            service=spec.name,
            images=images,
            target=target,
            record=names.get(mount.target, ""),
            source=mount.source,
            subpath=PurePosixPath(options.subpath),
            path=entries[target].source if target in entries else "",
            is_writable=not mount.read_only,
            is_cache=is_cache,
            is_state=mount in state,
            driver=_driver(mount),
        )


def locate_database(spec: ServiceSpec, kind: ServiceKind) -> Database | None:
    """Return where the database of `spec` has its data.

    Return None without a database, or if its data is in a mount without a record.
    """
    data = kind.data
    if kind.database is None:
        return None
    if data is None:
        return Database(spec.name, kind.database, None, _TOP)
    for mount in _data_mounts(spec, spec.task_template.container_spec or ContainerSpec()):
        if mount.target == _target(data.mount.target) and mount.source == data.mount.source:
            return Database(spec.name, kind.database, mount, data.path)
    return None


def _driver(mount: Mount) -> DriverConfig | None:
    driver = mount.volume_options.driver_config if mount.volume_options else None
    if driver is None or (driver.name in ("", "local") and not driver.options):
        return None
    return driver


def _target(text: str) -> PurePosixPath:
    return PurePosixPath(normalize_target(text))


def _overlap(first: PurePosixPath, second: PurePosixPath) -> bool:
    return first.is_relative_to(second) or second.is_relative_to(first)
