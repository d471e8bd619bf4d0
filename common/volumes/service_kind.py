"""Decides what a service is: its database, its data directories and its role. Does no I/O.

`classify` is the only place that tells a database from another program. The other `classify_…`
functions call it with what a spec, a service, a task or a client's JSON shows.
docs/reference/stateful-services.md has the rules, and the list of what follows from them.
"""

import enum
import functools
import re
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from common.identity_cache import cache_by_identity
from common.model.extension_labels import ROUTE, STATEFUL
from common.model.mounts import Mount, VolumeOptions
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task
from common.volumes import anonymous_volumes, data_directories, server_commands
from common.volumes.database_table import DATABASES, REDIS, DatabaseKind
from common.volumes.image_settings import PROGRAM, ImageSettings, reported_settings

_BY_IMAGE = {name: one for one in DATABASES for name in f"{one.programs} {one.images}".split()}
# A service with one of these connects to a server elsewhere.
_CLIENT_VARIABLES = frozenset(
    {"PGHOST", "POSTGRES_HOST", "MYSQL_HOST", "MARIADB_HOST", "MONGO_HOST", "DB_HOST"}
)
_CLIENT_WORDS = re.compile(r"dump|psql|isready|(?<!base)backup")


class ServiceRole(enum.Enum):
    SERVER = "server"  # it has to answer, so that even an end with exit code 0 is an outage
    WORKER = "worker"  # nothing shows that anybody connects to it
    ONE_TIME = "one-time"  # a job: it runs to its end, in a deployment or by a schedule


class DataDirectory(NamedTuple):
    """A data directory: its mount, and its path within the mount's source."""

    mount: Mount
    path: PurePosixPath


class ServiceKind(NamedTuple):
    """What a service is.

    - `stateful_reason`: what makes it stateful, in words that follow "by", or ""
    - `database`: the row of the table whose server it starts
    - `is_database_server`: that server is its main program, or its label calls it stateful.
      A mount alone cannot show that, as backup tools and setup steps have the same one
    - `is_named_by_command`: its own command shows `database`, whatever its image is
    - `is_presumed`: only its variables and its mount show that, as would those of a sidecar
    - `data_directories`: where `database` may have its data, the likeliest place first
    - `is_guess`: these come from the table, and not from options or variables
    - `data`: the first of them that is in a lasting mount
    - `data_mounts`: the mounts in which a stateful service may have its data, with guesses
    """

    role: ServiceRole
    stateful_reason: str = ""
    database: DatabaseKind | None = None
    is_database_server: bool = False
    is_named_by_command: bool = False
    is_presumed: bool = False
    data_directories: tuple[str, ...] = ()
    is_guess: bool = True
    data: DataDirectory | None = None
    data_mounts: tuple[Mount, ...] = ()

    @property
    def is_stateful(self) -> bool:
        return bool(self.stateful_reason)

    @property
    def configured_directory(self) -> str:
        """Return the data directory that an option or a variable names, or ""."""
        return "" if self.is_guess else self.data_directories[0]


def classify(
    labels: Mapping[str, str],
    container: ContainerSpec | None,
    image: ImageSettings | None = None,
    *,
    name: str = "",
    is_job: bool = False,
    has_ports: bool = False,
    assumed: DatabaseKind | None = None,
) -> ServiceKind:
    """Return what a service with `labels` and `container` is.

    `image` is None while its settings are unknown. `assumed` is the database that the caller knows
    from elsewhere; it counts if the service shows none.
    """
    role = ServiceRole.SERVER if has_ports or ROUTE in labels else ServiceRole.WORKER
    kind = ServiceKind(ServiceRole.ONE_TIME if is_job else role)
    label = labels.get(STATEFUL, "").strip()
    if container is None or label == "off":
        return kind
    kind = _with_state(container, kind, name, image, assumed)
    if label == "on":
        kind = kind._replace(
            stateful_reason=f"its label {STATEFUL}",
            is_database_server=True,
            is_presumed=False,
            data_mounts=kind.data_mounts or writable_directories(container),
        )
    if kind.is_database_server and not is_job:
        return kind._replace(role=ServiceRole.SERVER)
    return kind


def classify_spec(
    spec: ServiceSpec, image: ImageSettings | None = None, *, assumed: DatabaseKind | None = None
) -> ServiceKind:
    return classify(
        spec.labels,
        spec.task_template.container_spec,
        image,
        name=spec.name,
        is_job=spec.mode.is_job,
        has_ports=spec.endpoint_spec is not None and bool(spec.endpoint_spec.ports),
        assumed=assumed,
    )


@cache_by_identity  # rules ask again for each volume, and for each other service of the stack
def classify_service(service: Service) -> ServiceKind:
    """Classify `service`, also by what its nodes have reported of its image."""
    return classify_spec(service.spec, stored_settings(service.image_env))


def classify_task(task: Task, labels: Mapping[str, str] | None = None) -> ServiceKind:
    """Classify `task`, also by what its node has reported of its image.

    `labels` replace those that its service had. A task knows only the ports in mode host, so ask
    `classify_service` to tell a server from a worker.
    """
    is_reported = task.status.container_status is not None or task.status.image_env
    return classify(
        task.service_annotations.labels if labels is None else labels,
        task.spec.container_spec,
        reported_settings(task) if is_reported else None,
        name=task.service_annotations.name,
        is_job=task.job_iteration is not None,
        has_ports=bool(task.ports),
    )


def classify_json(spec: Mapping[str, Any], image_env: Iterable[str] = ()) -> ServiceKind:
    """Classify a spec in the form of the API, which need not be complete or valid yet."""
    given = spec.get("TaskTemplate", {}).get("ContainerSpec", {})
    command, args, env = (tuple(map(str, given.get(k) or ())) for k in ("Command", "Args", "Env"))
    container = ContainerSpec(
        image=str(given.get("Image", "")),
        command=command,
        args=args,
        env=env,
        dir=str(given.get("Dir", "")),
        mounts=tuple(map(_mount_from_json, given.get("Mounts") or ())),
    )
    return classify(
        spec.get("Labels") or {},
        container,
        stored_settings(image_env),
        name=str(spec.get("Name", "")),
        is_job=bool({"ReplicatedJob", "GlobalJob"} & (spec.get("Mode") or {}).keys()),
        has_ports=bool((spec.get("EndpointSpec") or {}).get("Ports")),
    )


def stored_settings(image_env: Iterable[str]) -> ImageSettings | None:
    """Return the settings in `Service.image_env`; None if it has none."""
    env = tuple(image_env)
    return ImageSettings(env=env) if env else None


def uses_default_command(container: ContainerSpec) -> bool:
    """Say whether `container` has no arguments but options, which most entrypoints pass on."""
    return not container.args or container.args[0].startswith("-")


def runs_image_command(container: ContainerSpec) -> bool:
    return not container.command and uses_default_command(container)


def may_hide_server(spec: ServiceSpec) -> bool:
    """Say whether `spec` runs a script on a database's directory, and nothing shows a client."""
    container = spec.task_template.container_spec or ContainerSpec()
    if not server_commands.is_script(container.command or container.args):
        return False
    is_client = any(map(_CLIENT_WORDS.search, (*container.command, *container.args)))
    if is_client or _names_other_server(spec.name, container):
        return False
    return classify_spec(spec).is_stateful


@functools.lru_cache(maxsize=1024)  # each diagnosis asks for each service
def image_database(image: str) -> DatabaseKind | None:
    """Return the database that the name of `image` shows, whatever a container runs in it."""
    *parents, last = image.partition("@")[0].split("/")
    name = last.partition(":")[0]
    return _BY_IMAGE.get(name) or _BY_IMAGE.get("/".join([*parents[-1:], name]))


def writable_directories(container: ContainerSpec) -> tuple[Mount, ...]:
    """Return the lasting mounts that `container` may write, except those that look like files."""
    writable = filter(_is_lasting, container.mounts)
    return tuple(m for m in writable if m.type != "bind" or not PurePosixPath(m.target).suffix)


@cache_by_identity  # called in each diagnosis and orchestrator pass
def _with_state(
    container: ContainerSpec,
    kind: ServiceKind,
    name: str,
    image: ImageSettings | None,
    assumed: DatabaseKind | None,
) -> ServiceKind:
    own = {entry.partition("=")[0] for entry in container.env}
    inherited = (e for e in (image.env if image else ()) if e.partition("=")[0] not in own)
    env = (*inherited, *container.env)
    server = server_commands.find_server(container.command, container.args)
    if server is not None:
        kind = kind._replace(
            stateful_reason="its command",
            is_database_server=server.is_main,
            is_named_by_command=True,
        )
        return _with_data(kind, server.database, container, server.words, env + server.variables)
    mounts = {
        mount.target: (mount, database)
        for mount in filter(_is_lasting, container.mounts)
        if (database := data_directories.database_at(mount.target, env))
    }
    mounted = [database for _, database in mounts.values()]
    by_mount = f"its mount at {next(iter(mounts))}" if mounts else ""
    database, reason = _by_image(container, image) or assumed, "its image"
    if database is None and not _names_other_server(name, container):
        database, reason = _by_setup(container, image, mounted), by_mount or reason
        kind = kind._replace(is_presumed=database is not None and not _has_setting(container))
    if database is None:
        # A client in a database's image has that image's VOLUME, too.
        written = tuple(m for m, _ in mounts.values() if not anonymous_volumes.is_kept(m))
        reason = f"its mount at {written[0].target}" if written else ""
        return kind._replace(stateful_reason=reason, data_mounts=written)
    kind = kind._replace(stateful_reason=reason, is_database_server=True)
    return _with_data(kind, database, container, container.args, env)


def _by_image(container: ContainerSpec, image: ImageSettings | None) -> DatabaseKind | None:
    """Return the database whose server the image starts, by its name or its own command."""
    if container.command:
        return None
    database = image_database(container.image)
    if not uses_default_command(container):
        is_start = database is not None and container.args[0] in database.subcommands.split()
        if database is REDIS and container.args[0].endswith(".conf"):
            is_start = "--sentinel" not in container.args
        return database if is_start else None
    if database is None and image is not None:
        return server_commands.database_of(image.variables.get(PROGRAM, ""))
    return database


def _by_setup(
    container: ContainerSpec, image: ImageSettings | None, mounted: list[DatabaseKind]
) -> DatabaseKind | None:
    """Return the database that the service sets up in an image with another name.

    That tells an image from a Dockerfile before it is built, and one whose command is a script.
    """
    if not runs_image_command(container) or not (mounted or _has_setting(container)):
        return None
    names = {entry.partition("=")[0].removesuffix("_FILE") for entry in container.env}
    for database in DATABASES:
        if names.isdisjoint(database.setup_variables.split()):
            continue
        if image is None:
            is_shown = database in mounted
        else:
            is_based_on = not image.variables.keys().isdisjoint(database.version_variables.split())
            is_shown = is_based_on and (database in mounted or _has_setting(container))
        if is_shown:
            return database
    return None


def _has_setting(container: ContainerSpec) -> bool:
    """Say whether the arguments begin like `-c jit=off`, which no client takes."""
    return bool(re.match(r"-c [\w.]+=", " ".join(container.args[:2])))


def _names_other_server(name: str, container: ContainerSpec) -> bool:
    """Say whether a variable names a host. An env file for all services names the server, too."""
    variables = (entry.partition("=")[::2] for entry in container.env)
    hosts = (host for key, host in variables if key.removesuffix("_FILE") in _CLIENT_VARIABLES)
    return any(host != name and not name.endswith(f"_{host}") for host in hosts)


def _with_data(
    kind: ServiceKind,
    database: DatabaseKind,
    container: ContainerSpec,
    words: tuple[str, ...],
    env: tuple[str, ...],
) -> ServiceKind:
    configured = data_directories.configured(database, words, env, container)
    directories = configured or data_directories.usual(database, container)
    # A volume at a usual path is meant for the data, also in an image that is known to differ.
    meant = configured or (*directories, *database.directories.split())
    data = next(filter(None, (_locate(container, path) for path in meant)), None)
    return kind._replace(
        database=database,
        data_directories=directories,
        is_guess=not configured,
        data=data,
        # A file of settings may name any directory.
        data_mounts=writable_directories(container) if data is None else (data.mount,),
    )


def _locate(container: ContainerSpec, directory: str) -> DataDirectory | None:
    above = (m for m in container.mounts if data_directories.is_within(directory, m.target))
    mount = max(above, key=lambda one: len(one.target), default=None)
    if mount is None or not _is_lasting(mount):
        return None
    subpath = mount.volume_options.subpath if mount.volume_options else ""
    depth = len(PurePosixPath(mount.target).parts)
    return DataDirectory(mount, PurePosixPath(subpath, *PurePosixPath(directory).parts[depth:]))


def _is_lasting(mount: Mount) -> bool:
    return bool(mount.source) and not mount.read_only


def _mount_from_json(given: Mapping[str, Any]) -> Mount:
    return Mount(
        type=str(given.get("Type", "volume")),
        source=str(given.get("Source") or ""),
        target=str(given.get("Target", "")),
        read_only=bool(given.get("ReadOnly")),
        volume_options=VolumeOptions(
            subpath=str((given.get("VolumeOptions") or {}).get("Subpath", ""))
        ),
    )
