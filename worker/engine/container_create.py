"""Creates containers from a request, an image, networks and volumes."""

import contextlib
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from common import trial_cluster
from common.asyncio_tasks import read_in_thread, run_in_own_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk import lookup
from common.errors import Invalid, NotFound, NotSupported, ShoalError
from common.host.user_namespace import without_root
from common.ids import IdGenerator
from common.model.container import ContainerConfig, ContainerCreate, HostConfig, LogConfig
from common.protocol.api_socket import NODE_SOCKET
from common.reason_codes import Reason
from common.volumes import anonymous_volumes
from worker.engine.config import (
    container_settings,
    cpuset,
    mount_points,
    mount_propagation,
    namespaces,
)
from worker.engine.config.oci_runtimes import OciRuntimes
from worker.engine.config.userns_remap import UsernsMap
from worker.engine.container_table import ContainerTable
from worker.engine.logs import driver_options
from worker.engine.model.container import (
    Container,
    ContainerRecord,
    ContainerState,
    MountPoint,
    TmpfsFile,
    mounted_volume_names,
)
from worker.engine.model.container_store import ContainerStore
from worker.engine.model.protocols import Images
from worker.engine.network_connections import NetworkConnections
from worker.network.model import Attachment, HostPort
from worker.volumes.image_files.image_file_sync import populate
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.populate_from_image import copy_up
from worker.volumes.volume_service import VolumeService


class PinnedImagesAndVolumes(NamedTuple):
    """Images and volumes of a container that is being created. They must not be removed.

    `own`: the volumes that were created only for this container. `of_task`: whether the container
    belongs to a task or a build. The anonymous volumes of such a container are not synced to the
    disk, because a new container can replace it.
    """

    images: set[str]
    volumes: set[str]
    own: list[str]
    of_task: bool


class ContainerCreator:
    def __init__(
        self,
        *,
        default_log: LogConfig,
        state_dir: Path,
        clock: Clock,
        ids: IdGenerator,
        containers: ContainerTable,
        disk: ContainerStore,
        images: Images,
        volumes: VolumeService,
        runtimes: OciRuntimes,
        users: UsernsMap,
        available: int,
        connections: NetworkConnections,
    ) -> None:
        self._default_log = default_log
        self._state_dir = state_dir
        self._connections = connections
        self._clock = clock
        self._ids = ids
        self._containers = containers
        self._disk = disk
        self._images = images
        self._volumes = volumes
        self._runtimes = runtimes
        self._users = users
        self._available = available  # mask of the capabilities that this machine can give
        self.in_use: dict[str, PinnedImagesAndVolumes] = {}

    async def create(
        self,
        body: ContainerCreate,
        name: str,
        attachments: tuple[Attachment, ...] | None,
        host_ports: tuple[HostPort, ...],
        owner: str,
        files: tuple[TmpfsFile, ...] = (),
    ) -> Container:
        """Create a container.

        Raises NotFound if the image is missing, other ShoalErrors, and OSError.
        """
        image = self._images.get(body.image)
        container_id = self._ids.new_hex(64)
        namespaces.check_modes(body)
        # Do not check the CPUs of tasks, because a service may run on nodes with different CPUs.
        if not owner:
            cpuset.check_available(body.host_config)
        runtime = self._runtimes.path_for_new_container(body.host_config.runtime)
        self._users.check_compatible(body.host_config, runtime)
        host = self._completed(body.host_config)
        body = msgspec.structs.replace(body, host_config=host)
        config, line = container_settings.merge_image_defaults(
            self._named(body, container_id), image.config
        )
        mode, attachments = self._networks_of(body, attachments)
        inherited = self._inherited(host)
        requests = _mount_requests(config, host, inherited, runtime)
        inherited_volumes = {point.name for point in inherited.values()}
        in_use = PinnedImagesAndVolumes({image.id}, inherited_volumes, [], bool(owner))
        async with self._begun(container_id, name, in_use) as chosen:
            mounts = [await self._resolve(request, image.id, in_use) for request in requests]
            record = ContainerRecord(
                id=container_id,
                name=chosen,
                created_at=self._clock.now(),
                image_id=image.id,
                config=config,
                host_config=host,
                networking=body.networking_config,
                path=line[0],
                args=line[1:],
                mounts=mount_points.merge_mounts(mounts, inherited),
                files=files,
                network_mode=mode,
                attachments=attachments,
                host_ports=host_ports or container_settings.host_ports(config, host),
                owner=owner,
            )
            lower = self._images.lower_dirs(image.id)
            await run_in_thread_shielded(self._disk.create, record, lower)
            for volume in in_use.own:
                await run_in_thread_shielded(self._volumes.unmark_for_removal, volume)
        return Container(record, ContainerState())

    @contextlib.asynccontextmanager
    async def _begun(
        self, container_id: str, name: str, in_use: PinnedImagesAndVolumes
    ) -> AsyncIterator[str]:
        """Reserve a name for a container, and yield it.

        After an error within this context, free the name, and remove the container's files and
        anonymous volumes.
        """
        chosen = self._containers.names.reserve(name, container_id)
        self.in_use[container_id] = in_use
        try:
            yield chosen
        except BaseException:
            del self.in_use[container_id]
            self._containers.names.release(chosen, container_id)
            # Raise the first error, even if the disk also refuses to remove files.
            for volume in in_use.own:
                with contextlib.suppress(ShoalError, OSError):
                    await self._volumes.remove(volume, force=True)
            with contextlib.suppress(OSError):
                await run_in_thread_shielded(self._disk.remove, container_id)
            raise
        del self.in_use[container_id]

    def _completed(self, host: HostConfig) -> HostConfig:
        """Check a HostConfig, and return it with the daemon's defaults for missing values."""
        log = driver_options.with_defaults(host.log_config, self._default_log)
        mode = container_settings.network_name(host.network_mode)
        host = msgspec.structs.replace(host, log_config=log, network_mode=mode)
        return self._with_donors(container_settings.check_host_config(host, self._available))

    def _inherited(self, host: HostConfig) -> dict[str, MountPoint]:
        """Return the mounts that the container takes over with `--volumes-from`, by destination."""
        found: dict[str, MountPoint] = {}
        for text in host.volumes_from or ():
            ref, mode = mount_points.parse_volumes_from(text)
            try:
                others = self._containers.find(ref).record.mounts
            except NotFound as error:
                # Do not raise NotFound: clients would take it for a missing image, and pull the
                # image.
                raise Invalid(f"HostConfig.VolumesFrom: {error}") from error
            found |= mount_points.volumes_from_mounts(others, read_only=mode == "ro")
        return found

    def _with_donors(self, host: HostConfig) -> HostConfig:
        """Replace the names in `container:NAME` by ids, so that later renames do not matter."""
        changes: dict[str, str] = {}
        shown = {"pid_mode": "PidMode", "ipc_mode": "IpcMode", "network_mode": "NetworkMode"}
        shown["uts_mode"] = "UTSMode"
        for field, name in shown.items():
            ref = namespaces.parse_container_mode(getattr(host, field))
            if not ref:
                continue
            try:
                changes[field] = namespaces.CONTAINER + self._containers.find(ref).id
            except NotFound as error:
                # Do not raise NotFound: clients would take it for a missing image, and pull the
                # image.
                raise Invalid(f"HostConfig.{name}: {error}") from error
        return msgspec.structs.replace(host, **changes)

    def _named(self, body: ContainerCreate, container_id: str) -> ContainerCreate:
        """Return `body` with a host name.

        If the request has none, the container gets the host name of the machine or container whose
        UTS or network namespace it shares. If it shares neither, it gets the beginning of its id.
        """
        host = body.host_config
        if body.hostname:
            return body
        name = container_id[:12]
        if host.network_mode == "host" or host.uts_mode == "host":
            name = socket.gethostname()
        elif ref := namespaces.parse_container_mode(
            host.uts_mode
        ) or namespaces.parse_container_mode(host.network_mode):
            name = self._containers.find(ref).config.hostname
        return msgspec.structs.replace(body, hostname=name)

    def _networks_of(
        self, body: ContainerCreate, given: tuple[Attachment, ...] | None
    ) -> tuple[str, tuple[Attachment, ...]]:
        if given is not None:
            mode, _ = container_settings.requested_networks(body, body.host_config, None)
            return mode, given
        host, networking = body.host_config, body.networking_config
        mode, wanted = container_settings.requested_networks(body, host, networking)
        found = {
            name: self._connections.build_attachment(name, point) for name, point in wanted.items()
        }
        # A copy from `inspect` can have a network's id as its mode, and the name as its endpoint.
        endpoints = (networking and networking.endpoints_config) or {}
        first = found.get(host.network_mode)
        if first is not None and first.network_id and host.network_mode not in endpoints:
            for name in endpoints:
                if name in found and found[name].network_id == first.network_id:
                    host = msgspec.structs.replace(host, network_mode=name)
                    return self._networks_of(msgspec.structs.replace(body, host_config=host), None)
        return mode, tuple(found.values())

    async def _resolve(
        self, request: mount_points.MountRequest, image: str, in_use: PinnedImagesAndVolumes
    ) -> MountPoint:
        """Return the mount for `request`, and create its directory or volume if it does not exist.

        If `request.copy` is set, an empty volume gets the files that the container's `image` has at
        the mount's path.
        """
        point = request.point
        if point.type == "image":
            return self._with_image(point, in_use)
        if point.type == "bind":
            await run_in_own_thread(partial(_check_source, point, request.make_source))
            if point.propagation:
                await read_in_thread(
                    mount_propagation.check_supported, point.source, point.propagation
                )
            else:
                choose = partial(
                    mount_propagation.default_propagation, point.source, self._state_dir
                )
                point = msgspec.structs.replace(point, propagation=await run_in_own_thread(choose))
            # A directory in the place of a socket or file would keep its program from starting.
            if request.make_source and await run_in_own_thread(Path(point.source).is_dir):
                return msgspec.structs.replace(point, make_source=True)
        if point.type != "volume":
            return point
        in_use.volumes.add(point.name)
        known = self._volumes.has(point.name)
        volume = await self._volumes.create(
            point.name,
            driver=request.driver,
            opts=dict(request.options),
            labels=dict(request.labels),
            pending=point.anonymous,
            as_is=True,
            sync=not (in_use.of_task and point.anonymous),
        )
        name = volume["Name"]
        in_use.volumes.add(name)
        if point.anonymous and not known:
            in_use.own.append(name)
        path = self._volumes.path(name)
        if request.copy:
            lower = self._images.lower_dirs(image)
            async with self._volumes.populate_guard(name):
                if anonymous_volumes.has_kept_label(dict(request.labels)):
                    origin = ImagePath(image, lower, point.destination)
                    running = (other for other in self._containers if other.has_process)
                    is_in_use = any(name in mounted_volume_names(c.record.mounts) for c in running)
                    await run_in_own_thread(partial(populate, path, origin, is_in_use=is_in_use))
                else:
                    await run_in_own_thread(partial(copy_up, lower, point.destination, path))
        return msgspec.structs.replace(point, name=name, source=str(path), driver=volume["Driver"])

    def _with_image(self, point: MountPoint, in_use: PinnedImagesAndVolumes) -> MountPoint:
        try:
            image = self._images.get(point.source)
        except NotFound as error:
            # Do not raise NotFound: clients would take it for a missing image, and pull the new
            # container's image.
            raise Invalid(f"mount {point.destination}: {error}; pull it first") from error
        in_use.images.add(image.id)
        return msgspec.structs.replace(point, source=image.id)

    async def rename(self, container: Container, name: str) -> None:
        """Rename a container. Raises Conflict, Invalid, NotFound, OSError."""
        async with container.lock:
            if container.removed:
                raise NotFound(f"No such container: {container.id}")
            old, new = container.name, self._containers.names.reserve(name, container.id)
            if new == old:
                raise Invalid("Renaming a container with the same name as its current name")
            record = msgspec.structs.replace(container.record, name=new)
            try:
                await run_in_thread_shielded(self._disk.save_record, record)
            except OSError:
                self._containers.names.release(new, container.id)
                raise
            container.record = record
            self._containers.names.release(old, container.id)


def _mount_requests(
    config: ContainerConfig, host: HostConfig, inherited: dict[str, MountPoint], runtime: str
) -> list[mount_points.MountRequest]:
    """Return the requested mounts.

    If an `inherited` mount has the same path as a volume in `config.volumes`, this volume is left
    out. Raises Invalid, NotSupported.
    """
    found = [
        request
        for request in mount_points.mount_requests(config, host)
        if not (request.declared and request.point.destination in inherited)
    ]
    if runtime and any(request.point.subpath or request.point.type == "image" for request in found):
        raise NotSupported(
            f"volume-subpath and mounts of images need the built-in runtime, not {runtime}"
        )
    return found


def _check_source(point: MountPoint, make: bool) -> None:
    """Check the source of a bind mount. Raises Invalid.

    If the source is missing and `make` is set, it is created as a directory. A directory that
    replaces /dev must contain devices.
    """
    source = Path(point.source)
    try:
        if point.destination == mount_points.DEV and not lookup.exists(source / "null"):
            raise Invalid(
                f"bind {source}: only a directory with devices can replace /dev: use /dev itself"
            )
        if lookup.exists(source):
            return
        if make:
            source.mkdir(parents=True, exist_ok=True)
            return
    except FileExistsError as error:
        raise Invalid(f"bind {source}: {error.filename} is a link to a missing path") from error
    except PermissionError as error:
        reason = without_root("it has only your rights; use a volume, or a directory of your own")
        raise Invalid(f"bind {source}: {error.strerror}{reason}") from error
    except (OSError, ValueError) as error:
        raise Invalid(f"bind {source}: {getattr(error, 'strerror', error)}") from error
    raise Invalid(
        f'invalid mount config for type "bind": bind source path does not exist: {source}'
        + _path_hint(point.source),
        reason=Reason.BIND_SOURCE_MISSING,
    )


def _path_hint(source: str) -> str:
    """Return a hint with Shoal's own path if `source` is a path of Docker; otherwise ""."""
    if source in ("/var/run/docker.sock", "/run/docker.sock"):
        path = NODE_SOCKET
        other_way = f", or add unix://{source} to `hosts` in shoald.toml"
        if trial_cluster.own_directory():  # it sets `hosts` itself
            path = trial_cluster.machine_socket(socket.gethostname())
            other_way = ""
        return (
            f"; Shoal's API listens on {path}: mount that one{other_way}. For a service, use the "
            "label shoal.api instead of the mount"
        )
    if source.startswith("/var/lib/docker"):
        return "; Shoal keeps its data, including volumes, in /var/lib/shoal"
    return ""
