"""Parses and checks the labels `shoal.*` of a service (common/model/extension_labels.py).

An unknown label with this prefix is refused, because its user expects an effect.
"""

import dataclasses
import datetime as dt
import difflib
import functools
import re
from collections.abc import Callable
from ipaddress import ip_network
from typing import Any

from common.docker import value_syntax
from common.errors import Invalid
from common.identity_cache import cache_by_identity
from common.model import extension_labels, route_label, sidecars
from common.model.service import ServiceSpec
from common.protocol import route_options
from common.protocol.route_options import ServiceOptions
from common.volumes import distributions
from manager.specs import api_socket_labels, cron
from manager.specs.constraint import ENGINE_LABEL, NODE_LABEL
from manager.specs.cron import Cron

_TARGET = re.compile(r"(\d{1,12}(?:\.\d{1,6})?)([kmg%]?)b?")
_SIZES = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
REPLICAS_MAX = 100_000
_DEVICE = re.compile(r"/[^:,\s]+(:/[^:,\s]+(:[rwm]{1,3})?)?")
_LONGEST = dt.timedelta(days=365)
CONDITIONS = ("started", "healthy", "completed")


@dataclasses.dataclass(frozen=True, slots=True)
class Dependency:
    """A service for which another one waits, and the condition that the service has to meet."""

    name: str
    condition: str
    is_owner: bool = False  # the waiting service is its sidecar


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceAffinity:
    """A service in a placement label, and the label of nodes whose values define zones.

    If `label` is "", each node is a zone.
    """

    name: str
    label: str = ""


STRATEGIES = ("spread", "pack")
# Maximum number of address ranges at which published ports answer. The address of each connection
# is compared with them.
RANGES_MAX = 16
TRUSTED_MAX = 500  # the largest CDNs publish about half as many ranges
# Maximum number of services in one placement label. For each preferred service, the scheduler may
# have to search for a node once more.
AFFINITY_MAX = 16

OVERLAPS = ("forbid", "allow", "replace")
HISTORY_MAX = 100


@dataclasses.dataclass(frozen=True, slots=True)
class JobSchedule:
    """The schedule of a job.

    `overlap` decides what happens if the previous run has not ended when the next one is due.
    `history` is the number of earlier runs whose tasks are kept.
    """

    cron: Cron
    overlap: str = "forbid"
    history: int = 3


@dataclasses.dataclass(frozen=True, slots=True)
class AutoscaleTarget:
    """The target use of one replica: a number of CPUs or bytes.

    With `percent`, the target is a percentage of the replica's limit or reservation.
    """

    amount: float
    percent: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class AutoscalePolicy:
    """The range for the number of replicas, and the target use of one replica.

    Within this range, replicas are removed only if fewer would have been enough for the whole time
    `cooldown`.
    """

    least: int
    most: int
    cpu: AutoscaleTarget | None = None
    memory: AutoscaleTarget | None = None
    cooldown: dt.timedelta = dt.timedelta(minutes=3)


@dataclasses.dataclass(frozen=True, slots=True)
class BackupSettings:
    """The schedule for backups of a service's volumes, and the job that creates them (`by`)."""

    cron: Cron
    by: str


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceExtensions:
    """The settings in the `shoal.*` labels of a service.

    - `near` and `apart`: the services near which the tasks must run, or must not run
    - `network_of`: the owner of a sidecar, which is also among `depends_on`
    - `pack`: fill nodes one after the other
    - `devices` and `privileged`: become part of the task
    - `rebalance`: whether running tasks may be moved; None means the default
    - `loss_grace`: how long a node may be down before its tasks are replaced
    - `time_limit`: how long a run of a job may take; 0 means no limit
    - `publish_at`: the node addresses at which published ports answer; if empty, all addresses
    - `publish_over`: whether published ports also answer if another program has them
    - `before_backup`: a command to run in the service's containers before a backup
    - `backup_pause`: how long a backup may pause the service; None means the default
    - `backup_every`: the time between the backups of its volumes; None means the schedule's
    - `backup_check`: whether a check of a backup starts the service: "start", "files" or ""
    - `restore`: a command for the job that restores a backup
    - `backup_of`: the service that a job backs up or restores, if the cluster created the job
    - `run_of`: the service from which `stack run` has made this job
    - `sources`: a digest of what the image was built from, which only clients read
    - `open_to`: the stacks that may name the service in their own labels
    - `volumes`: how tasks share volumes, and whether they wait; "" means the cluster's policy
    - `volumes_with`: the services that may run the same program on its volumes
    - `stateful`: the label's value; `common/volumes/service_kind.py` decides, also without it
    - `data_version`: the major version of a database's files, after an upgrade in place
    - `replicated`: the group whose replicas copy each other, "on" or "" (`replication_groups.py`)
    - `trusted`: the addresses whose X-Forwarded-For the proxy believes
    - `options`: the options of `routes`
    """

    near: tuple[ServiceAffinity, ...] = ()
    apart: tuple[ServiceAffinity, ...] = ()
    near_preferred: tuple[ServiceAffinity, ...] = ()
    apart_preferred: tuple[ServiceAffinity, ...] = ()
    pack: bool = False
    devices: tuple[str, ...] = ()
    privileged: bool = False
    rebalance: bool | None = None
    schedule: JobSchedule | None = None
    autoscale: AutoscalePolicy | None = None
    depends_on: tuple[Dependency, ...] = ()
    network_of: str = ""
    loss_grace: dt.timedelta = dt.timedelta()
    time_limit: dt.timedelta = dt.timedelta()
    publish_at: tuple[str, ...] = ()
    publish_over: bool = False
    backup: BackupSettings | None = None
    before_backup: str = ""
    backup_pause: dt.timedelta | None = None
    backup_every: dt.timedelta | None = None
    backup_check: str = ""
    restore: str = ""
    backup_of: str = ""
    run_of: str = ""
    sources: str = ""
    open_to: str = ""
    volumes: str = ""
    volumes_with: str = ""
    stateful: bool | None = None
    data_version: str = ""
    replicated: str = ""
    routes: tuple[route_label.Route, ...] = ()
    trusted: tuple[str, ...] = ()
    options: ServiceOptions = ServiceOptions()  # noqa: RUF009

    @property
    def redirect(self) -> tuple[str, ...]:
        """Return all hosts whose clients are sent to one of `routes`."""
        return tuple(host for _, host in self.options.redirects())


_NONE = ServiceExtensions()
_FEW_LABELS = 20  # searching so many costs less than a place in a cache


def parse_stored(spec: ServiceSpec) -> ServiceExtensions:
    """Return the settings in the labels of a stored spec.

    If a label is invalid, the result has no settings at all. Earlier releases may have accepted
    such a label, and it must not stop the loops of the leader, which use this function.
    """
    try:
        return (_parse_many if len(spec.labels) > _FEW_LABELS else _parse)(spec.labels)
    except Invalid:
        return _NONE


def parse_labels(spec: ServiceSpec) -> ServiceExtensions:
    """Return the settings in the labels of `spec`. Raises Invalid."""
    return _parse(spec.labels)


def _parse(labels: dict[str, str]) -> ServiceExtensions:
    own = [label for label in labels.items() if label[0].startswith(extension_labels.PREFIX)]
    return _read(tuple(own), labels.get(extension_labels.STACK, "")) if own else _NONE


_parse_many = cache_by_identity(_parse)


@functools.lru_cache(maxsize=1024)  # each rule asks again, for each task and volume
def _read(labels: tuple[tuple[str, str], ...], stack: str) -> ServiceExtensions:
    given = dict(labels)
    values: dict[str, Any] = {}
    for name, text in given.items():
        if route_options.split_key(name)[0] in route_options.LABELS:
            continue
        if name not in _READERS:
            raise Invalid(f"label {name[:80]!r} is not known; {_unknown_label_remedy(name)}")
        field, reader = _READERS[name]
        values[field] = reader(name, text.strip())
    values["schedule"] = _schedule(values)
    values["autoscale"] = _autoscale(values)
    values["backup"] = _backup(values)
    values["options"] = route_options.parse(given, values.get("routes", ()))
    values.pop("api", None)  # `api_socket_labels.py` reads these labels
    if owner := values.get("network_of"):
        values["depends_on"] = _with_owner(values.get("depends_on", ()), stack, owner)
    return ServiceExtensions(**values)


def _with_owner(given: tuple[Dependency, ...], stack: str, owner: str) -> tuple[Dependency, ...]:
    names = owner.lower(), f"{stack}_{owner}".lower()
    condition = next((one.condition for one in given if one.name.lower() in names), "started")
    others = (one for one in given if one.name.lower() not in names)
    return (*others, Dependency(owner, condition, is_owner=True))


def _unknown_label_remedy(name: str) -> str:
    if name.startswith(route_options.PREFIX):
        return route_options.unknown_label_remedy(name)
    known = (*_READERS, *route_options.LABELS)
    if named := route_options.similar_named_label(name):
        return f"the most similar one is {named}"
    if near := difflib.get_close_matches(name[:80], known, 1, 0.9):
        return f"the most similar one is {near[0]}"
    return f"those that begin with {extension_labels.PREFIX} are {', '.join(known)}"


def validate_labels(spec: ServiceSpec) -> None:
    """Check the labels of `spec`, and whether they fit its kind of service. Raises Invalid."""
    found = parse_labels(spec)
    if found.run_of:
        raise Invalid(f"label {extension_labels.RUN_OF} is only for the jobs of `shoal stack run`")
    _check_autoscale(spec)
    for name in (extension_labels.SCHEDULE, extension_labels.TIME_LIMIT):
        if name in spec.labels and not spec.mode.is_job:
            raise Invalid(
                f"label {name} is for jobs, and this service is {spec.mode.name}: "
                "use mode replicated-job or global-job"
            )
    api_socket_labels.check(spec)
    _check_backup(spec, found)
    _check_affinity(spec, found)
    _check_replicated(spec, found)
    if not found.backup_of:  # a backup job is a copy of a job that was checked
        _check_sidecar(spec, found.network_of)
    ports = spec.endpoint_spec.ports if spec.endpoint_spec is not None else ()
    if found.publish_at and any(port.publish_mode == "host" for port in ports):
        raise Invalid(
            f"label {extension_labels.PUBLISH_AT} is for ports that all nodes answer at; "
            "publish them with mode=ingress"
        )


def _check_sidecar(spec: ServiceSpec, owner: str) -> None:
    label = f"label {extension_labels.NETWORK_OF} = {owner[:80]!r}"
    if owner and not spec.labels.get(extension_labels.STACK):
        raise Invalid(f"{label} works only within a stack; deploy both from one compose file")
    if owner and (obstacle := sidecars.sidecar_obstacle(spec, owner[:80])):
        raise Invalid(f"{label}: {obstacle}")


def _check_backup(spec: ServiceSpec, found: ServiceExtensions) -> None:
    if found.backup is not None and spec.mode.is_job:
        raise Invalid(
            f"label {extension_labels.BACKUP} is for services that run all the time, and this one "
            f"is {spec.mode.name}; to back up by this job, name it in "
            f"{extension_labels.BACKUP_BY} of the service with the volumes"
        )
    if found.restore and not spec.mode.is_job:
        raise Invalid(
            f"label {extension_labels.BACKUP_RESTORE} is for the job that makes backups, and this "
            f"service is {spec.mode.name}"
        )


def _check_affinity(spec: ServiceSpec, found: ServiceExtensions) -> None:
    given = [name for name in _PLACING if name in spec.labels]
    if found.volumes in ("per-node", "shared"):  # these are about others that mount its volumes
        given.remove(extension_labels.VOLUMES)
    if given and (spec.mode.global_ or spec.mode.global_job):
        raise Invalid(f"label {given[0]} has no meaning for a global service, which is everywhere")
    for one in found.near:
        if one in found.apart:
            raise Invalid(
                f"labels {extension_labels.NEAR} and {extension_labels.APART} both name "
                f"{one.name}; choose one"
            )


def _check_replicated(spec: ServiceSpec, settings: ServiceExtensions) -> None:
    if not settings.replicated:
        return
    needs = f"label {extension_labels.REPLICATED} needs a fixed number of replicas"
    if spec.mode.name != "replicated":
        raise Invalid(f"{needs}, and this service is {spec.mode.name}; use mode replicated")
    if settings.autoscale is not None:
        raise Invalid(f"{needs}; remove the label {extension_labels.AUTOSCALE}")


def _check_autoscale(spec: ServiceSpec) -> None:
    rule = parse_stored(spec).autoscale
    if rule is None:
        return
    if spec.mode.name != "replicated":
        raise Invalid(f"label {extension_labels.AUTOSCALE} is for replicated services only")
    wanted = spec.task_template.resources
    amounts = [each for each in (wanted.limits, wanted.reservations) if each] if wanted else []
    for name, target, known in (
        (extension_labels.AUTOSCALE_CPU, rule.cpu, any(each.nano_cpus for each in amounts)),
        (
            extension_labels.AUTOSCALE_MEMORY,
            rule.memory,
            any(each.memory_bytes for each in amounts),
        ),
    ):
        if target is not None and target.percent and not known:
            raise Invalid(
                f"label {name}: a percentage is of the limit or reservation, and the service has "
                "none; give one, or an amount for each replica"
            )


def _autoscale(values: dict[str, Any]) -> AutoscalePolicy | None:
    """Remove the values for autoscaling from `values`, and return them as one object, or None.

    Raises Invalid.
    """
    names = ("cpu", "memory", "cooldown")
    more = {name: values.pop(name) for name in names if name in values}
    found: tuple[int, int] | None = values.pop("bounds", None)
    if found is None:
        if more:
            raise Invalid(
                f"label {extension_labels.AUTOSCALE} is missing; set it to the lowest and highest "
                f"number of replicas, such as 2-10"
            )
        return None
    if not more.keys() & {"cpu", "memory"}:
        raise Invalid(
            f"label {extension_labels.AUTOSCALE} has no target: give "
            f"{extension_labels.AUTOSCALE_CPU} or {extension_labels.AUTOSCALE_MEMORY}"
        )
    return AutoscalePolicy(*found, **more)


def _schedule(values: dict[str, Any]) -> JobSchedule | None:
    """Remove the values for the schedule from `values`, and return them as one object, or None.

    Raises Invalid.
    """
    more = {name: values.pop(name) for name in ("overlap", "history") if name in values}
    found: Cron | None = values.pop("cron", None)
    if found is None and more:
        raise Invalid(
            f"label {extension_labels.SCHEDULE} is missing; set it to the time of the runs, "
            "such as '30 3 * * *'"
        )
    return None if found is None else JobSchedule(found, **more)


def _backup(values: dict[str, Any]) -> BackupSettings | None:
    """Remove the values for backups from `values`, and return them as one object, or None.

    Raises Invalid.
    """
    cron, by = values.pop("backup_cron", None), values.pop("backup_by", "")
    if cron is None and by:
        raise Invalid(
            f"label {extension_labels.BACKUP} is missing; set it to the time of the backups, such "
            "as '30 3 * * *'"
        )
    if cron is not None and not by:
        raise Invalid(
            f"label {extension_labels.BACKUP_BY} is missing; set it to the job that makes backups"
        )
    return None if cron is None else BackupSettings(cron, by)


def parse_nonempty(name: str, text: str) -> str:
    """Return the label's text. Raises Invalid if it is empty."""
    if not text:
        raise Invalid(f"label {name} is empty; give it a value, or remove it")
    return text


def parse_duration_label(name: str, text: str) -> dt.timedelta:
    """Parse a duration such as 1m30s. Raises Invalid."""
    try:
        seconds = value_syntax.parse_duration(text) / 1e9
    except Invalid:
        raise Invalid(
            f"label {name} = {text[:80]!r} is not a duration; write 30s, 1m30s or 2h"
        ) from None
    if seconds > _LONGEST.total_seconds():
        raise Invalid(f"label {name} = {text[:80]!r} is too long; use a year at most")
    return dt.timedelta(seconds=seconds)


def parse_dependencies(name: str, text: str) -> tuple[Dependency, ...]:
    """Parse dependencies such as db:healthy,migrate:completed. Raises Invalid."""
    found: dict[str, Dependency] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        service, _, condition = part.partition(":")
        condition = condition or "started"
        if not service or condition not in CONDITIONS:
            raise Invalid(
                f"label {name}: {part[:80]!r} is not SERVICE or SERVICE:CONDITION, where the "
                f"condition is {', '.join(CONDITIONS)}"
            )
        if service in found:
            raise Invalid(f"label {name}: service {service} is named twice; name it once")
        found[service] = Dependency(service, condition)
    return tuple(found.values())


def parse_affinities(name: str, text: str) -> tuple[ServiceAffinity, ...]:
    """Parse services and zones such as db,cache:node.labels.zone. Raises Invalid."""
    found: dict[ServiceAffinity, None] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        service, colon, label = part.partition(":")
        known = any(label.startswith(kind) and label != kind for kind in (NODE_LABEL, ENGINE_LABEL))
        if not service or (colon and not known):
            raise Invalid(
                f"label {name}: {part[:80]!r} is not SERVICE or SERVICE:{NODE_LABEL}NAME "
                f"(or {ENGINE_LABEL}NAME)"
            )
        found[ServiceAffinity(service, label)] = None
    if len(found) > AFFINITY_MAX:
        raise Invalid(f"label {name} names {len(found)} services; use {AFFINITY_MAX} at most")
    return tuple(found)


def parse_volume_policy(name: str, text: str) -> str:
    """Check whether tasks wait for the home of their volumes. Raises Invalid."""
    if text not in ("home", "anywhere"):
        raise Invalid(f"label {name} = {text[:80]!r} is not known; use home or anywhere")
    return text


def parse_volume_use(name: str, text: str) -> str:
    """Check how a service uses its volumes. Raises Invalid."""
    if text not in ("home", "anywhere", "per-node", "shared"):
        raise Invalid(
            f"label {name} = {text[:80]!r} is not known; use home, anywhere, per-node or shared"
        )
    return text


def parse_pause_limit(name: str, text: str) -> dt.timedelta:
    """Parse how long a backup may pause a service. Raises Invalid."""
    if (limit := parse_duration_label(name, text)) > dt.timedelta(minutes=10):
        raise Invalid(f"label {name} = {text[:80]!r} is too long; use 10m at most")
    return limit


def parse_backup_interval(name: str, text: str) -> dt.timedelta:
    """Parse the time between two backups. Raises Invalid."""
    interval = parse_duration_label(name, text)
    if not dt.timedelta(minutes=1) <= interval <= dt.timedelta(days=1):
        raise Invalid(f"label {name} = {text[:80]!r} is out of range; use 1m to 24h, such as 15m")
    return interval


def parse_backup_check(name: str, text: str) -> str:
    """Check what a check of a backup does with a service. Raises Invalid."""
    if text not in ("start", "files"):
        raise Invalid(f"label {name} = {text[:80]!r} is not known; use start or files")
    return text


def is_pack_strategy(name: str, text: str) -> bool:
    """Whether the strategy is "pack". Raises Invalid if it is unknown."""
    if text not in STRATEGIES:
        raise Invalid(f"label {name} = {text[:80]!r} is not known; use {' or '.join(STRATEGIES)}")
    return text == "pack"


def parse_devices(name: str, text: str) -> tuple[str, ...]:
    """Parse devices such as /dev/fuse,/dev/a:/dev/b:rw. Raises Invalid."""
    found = tuple(dict.fromkeys(filter(None, (part.strip() for part in text.split(",")))))
    for part in found:
        if not _DEVICE.fullmatch(part) or ".." in re.split("[/:]", part):
            raise Invalid(
                f"label {name}: {part[:80]!r} is not a device; write /dev/a, /dev/a:/dev/b or "
                "/dev/a:/dev/b:rwm"
            )
    return found


def parse_ip_ranges(name: str, text: str) -> tuple[str, ...]:
    """Parse address ranges such as 10.0.0.0/8,192.0.2.1. Raises Invalid."""
    # A scope id may be any text, and has no place in a range.
    text = re.sub(r"(?<=[0-9a-fA-F:])%[^/,]*", "", text)
    try:
        found = [str(ip_network(part.strip())) for part in text.split(",") if part.strip()]
    except ValueError as error:
        raise Invalid(
            f"label {name}: {error}; write addresses or ranges: 10.0.0.0/8,192.0.2.1"
        ) from error
    most = TRUSTED_MAX if name == extension_labels.ROUTE_TRUSTED else RANGES_MAX
    if len(found) > most:
        raise Invalid(f"label {name} has {len(found)} ranges; use {most} at most")
    return tuple(dict.fromkeys(found))


def candidate_service_names(spec: ServiceSpec, name: str) -> list[str]:
    """Return the lower-case names of the services to which `name` may refer.

    Compose files write `name` without the name of the stack. So the service of the same stack comes
    first.
    """
    stack = spec.labels.get(extension_labels.STACK, "")
    return [each.lower() for each in ((f"{stack}_{name}", name) if stack else (name,))]


def parse_on_off(name: str, text: str) -> bool:
    """Parse "on" or "off". Raises Invalid."""
    if text not in ("on", "off"):
        raise Invalid(f"label {name} = {text[:80]!r} is not known; use on or off")
    return text == "on"


def parse_data_version(name: str, text: str) -> str:
    """Check a major version such as 17 or 8.4, perhaps with a distribution. Raises Invalid."""
    if not re.fullmatch(
        rf"[0-9]{{1,4}}(\.[0-9]{{1,4}})?(-({'|'.join(distributions.NAMES)}))?", text
    ):
        raise Invalid(
            f"label {name} = {text[:80]!r} is not a major version; write 17, 8.4 or 17-alpine"
        )
    return text


def parse_group_name(name: str, text: str) -> str:
    """Return "on" or the name of a group, and "" for "off". Raises Invalid."""
    # YAML turns an unquoted off into false, which must not become the name of a group.
    is_boolean = text in ("true", "false", "yes", "no")
    if is_boolean or not re.fullmatch(r"[a-z][a-z0-9_.-]{0,62}", text):
        raise Invalid(
            f"label {name} = {text[:80]!r} is not valid; write on, off, or the name of a group in "
            "lower case, such as etcd"
        )
    return "" if text == "off" else text


def parse_schedule(name: str, text: str) -> Cron:
    """Parse a cron expression. Raises Invalid."""
    return cron.parse(text)


def parse_replica_range(name: str, text: str) -> tuple[int, int]:
    """Parse a range of numbers such as 2-10. Raises Invalid."""
    found = re.fullmatch(r"(\d{1,6})-(\d{1,6})", text)
    least, most = map(int, found.groups()) if found else (0, 0)
    if not 1 <= least <= most <= REPLICAS_MAX:
        raise Invalid(
            f"label {name} = {text[:80]!r} is not valid; write MIN-MAX, as in 2-10 (MIN is at "
            f"least 1, MAX at most {REPLICAS_MAX})"
        )
    return least, most


def parse_autoscale_target(name: str, text: str) -> AutoscaleTarget:
    """Parse CPUs such as 0.5, bytes such as 200m, or a percentage such as 60%. Raises Invalid."""
    found = _TARGET.fullmatch(text.lower())
    units = _SIZES if name == extension_labels.AUTOSCALE_MEMORY else {"": 1}
    if not found or (found[2] != "%" and found[2] not in units) or not float(found[1]):
        example = "200m" if name == extension_labels.AUTOSCALE_MEMORY else "0.5"
        raise Invalid(f"label {name} = {text[:80]!r} is not valid; write {example} or 60%")
    if found[2] == "%":
        return AutoscaleTarget(float(found[1]), percent=True)
    return AutoscaleTarget(float(found[1]) * units[found[2]])


def parse_overlap_policy(name: str, text: str) -> str:
    """Check the rule for overlapping runs of a job. Raises Invalid."""
    if text not in OVERLAPS:
        raise Invalid(f"label {name} = {text[:80]!r} is not known; use {', '.join(OVERLAPS)}")
    return text


def parse_history_limit(name: str, text: str) -> int:
    """Parse the number of earlier runs of a job to keep. Raises Invalid."""
    if not re.fullmatch(r"\d{1,3}", text) or int(text) > HISTORY_MAX:
        raise Invalid(f"label {name} = {text[:80]!r} is not a number from 0 to {HISTORY_MAX}")
    return int(text)


_PLACING = (
    extension_labels.NEAR,
    extension_labels.APART,
    extension_labels.NEAR_PREFERRED,
    extension_labels.APART_PREFERRED,
    extension_labels.STRATEGY,
    extension_labels.VOLUMES,
)
_READERS: dict[str, tuple[str, Callable[[str, str], Any]]] = {
    extension_labels.DEPENDS_ON: ("depends_on", parse_dependencies),
    extension_labels.NETWORK_OF: ("network_of", parse_nonempty),
    extension_labels.LOSS_GRACE: ("loss_grace", parse_duration_label),
    extension_labels.AUTOSCALE: ("bounds", parse_replica_range),
    extension_labels.AUTOSCALE_CPU: ("cpu", parse_autoscale_target),
    extension_labels.AUTOSCALE_MEMORY: ("memory", parse_autoscale_target),
    extension_labels.AUTOSCALE_COOLDOWN: ("cooldown", parse_duration_label),
    extension_labels.SCHEDULE: ("cron", parse_schedule),
    extension_labels.SCHEDULE_OVERLAP: ("overlap", parse_overlap_policy),
    extension_labels.SCHEDULE_HISTORY: ("history", parse_history_limit),
    extension_labels.TIME_LIMIT: ("time_limit", parse_duration_label),
    extension_labels.REBALANCE: ("rebalance", parse_on_off),
    extension_labels.NEAR: ("near", parse_affinities),
    extension_labels.NEAR_PREFERRED: ("near_preferred", parse_affinities),
    extension_labels.APART: ("apart", parse_affinities),
    extension_labels.APART_PREFERRED: ("apart_preferred", parse_affinities),
    extension_labels.STRATEGY: ("pack", is_pack_strategy),
    extension_labels.DEVICES: ("devices", parse_devices),
    extension_labels.PRIVILEGED: ("privileged", parse_on_off),
    extension_labels.API: ("api", parse_nonempty),
    extension_labels.API_STACKS: ("api", parse_nonempty),
    extension_labels.PUBLISH_AT: ("publish_at", parse_ip_ranges),
    extension_labels.PUBLISH_OVER: ("publish_over", parse_on_off),
    extension_labels.BACKUP: ("backup_cron", parse_schedule),
    extension_labels.BACKUP_BY: ("backup_by", parse_nonempty),
    extension_labels.BACKUP_BEFORE: ("before_backup", parse_nonempty),
    extension_labels.BACKUP_PAUSE: ("backup_pause", parse_pause_limit),
    extension_labels.BACKUP_EVERY: ("backup_every", parse_backup_interval),
    extension_labels.BACKUP_CHECK: ("backup_check", parse_backup_check),
    extension_labels.BACKUP_RESTORE: ("restore", parse_nonempty),
    extension_labels.BACKUP_OF: ("backup_of", parse_nonempty),
    extension_labels.RUN_OF: ("run_of", parse_nonempty),
    extension_labels.SOURCES: ("sources", parse_nonempty),
    extension_labels.VOLUMES: ("volumes", parse_volume_use),
    extension_labels.VOLUMES_WITH: ("volumes_with", parse_nonempty),
    extension_labels.STATEFUL: ("stateful", parse_on_off),
    extension_labels.DATA_VERSION: ("data_version", parse_data_version),
    extension_labels.REPLICATED: ("replicated", parse_group_name),
    extension_labels.ROUTE: ("routes", route_label.parse),
    extension_labels.ROUTE_TRUSTED: ("trusted", parse_ip_ranges),
    extension_labels.OPEN_TO: ("open_to", parse_nonempty),
}
