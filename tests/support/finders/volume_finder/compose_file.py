"""The user's compose file, which steps edit, and the specs that a client makes of it."""

import dataclasses

from msgspec.structs import replace

from common.model import extension_labels as labels
from common.model.mounts import Mount, VolumeOptions
from common.model.service import (
    GlobalService,
    ReplicatedJob,
    ReplicatedService,
    ServiceMode,
    ServiceSpec,
)
from common.model.task import ContainerSpec, Placement, TaskSpec
from tests.support.finders.volume_finder.judge import DATA_DIRECTORY, SLOT

STACK = "shop"
SECOND_STACK = "staging"
BACKUPS = ServiceSpec(
    name="backups",
    labels={labels.BACKUP_RESTORE: "restore"},
    task_template=TaskSpec(container_spec=ContainerSpec(image="backups:1")),
    mode=ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=0)),
)


@dataclasses.dataclass(frozen=True)
class Entry:
    """A service of the file. Each field is text, as a step gives it: replicas=2."""

    name: str
    image: str
    mounts: str  # sources with commas between them; SOURCE:ro is read-only, and part-N has a slot
    replicas: str = "1"  # or global
    on: str = ""  # the host name of a constraint; !m1 excludes m1
    most: str = ""  # max_replicas_per_node
    label: str = ""  # shoal.volumes
    env: str = ""
    backup: str = ""
    owner: str = ""  # of a sidecar

    def spec(self) -> ServiceSpec:
        own = {labels.STACK: STACK} | ({labels.VOLUMES: self.label} if self.label else {})
        if self.owner:
            own[labels.NETWORK_OF] = self.owner
        if self.backup:
            own |= {labels.BACKUP: "0 3 * * *", labels.BACKUP_BY: BACKUPS.name}
        mounts = tuple(map(_mount, self.mounts.split(",")))
        container = ContainerSpec(
            image=self.image, mounts=mounts, env=(f"V={self.env}",), labels={labels.STACK: STACK}
        )
        where = f"node.hostname{'!=' if '!' in self.on else '=='}{self.on.lstrip('!')}"
        placement = Placement(
            constraints=(where,) if self.on else (), max_replicas=int(self.most or 0)
        )
        mode = ServiceMode(global_=GlobalService())
        if self.replicas != "global":
            mode = ServiceMode(replicated=ReplicatedService(replicas=int(self.replicas)))
        return ServiceSpec(
            name=f"{STACK}_{self.name}",
            labels=own,
            mode=mode,
            task_template=TaskSpec(
                container_spec=container, placement=placement if self.on or self.most else None
            ),
        )


def in_second_stack(spec: ServiceSpec) -> ServiceSpec | None:
    """Return `spec` in a second stack if each volume has a `name:`; None if it writes to none."""
    container = spec.task_template.container_spec
    if container is None or spec.labels.get(labels.STACK) != STACK or spec.mode.is_job:
        return None
    own = {labels.STACK: SECOND_STACK}
    mounts = tuple(
        replace(mount, volume_options=VolumeOptions(labels=own))
        for mount in container.mounts
        if mount.type == "volume" and not mount.read_only
    )
    if not mounts:
        return None
    container = replace(container, mounts=mounts, labels=own)
    return ServiceSpec(
        name=spec.name.replace(STACK, SECOND_STACK, 1),
        labels=own,
        mode=spec.mode,
        task_template=replace(spec.task_template, container_spec=container),
    )


def volume_name(word: str) -> str:
    return word if word.startswith(("/", f"{STACK}_")) else f"{STACK}_{word}"


def _mount(text: str) -> Mount:
    source, _, flag = text.partition(":")
    target = DATA_DIRECTORY if source.startswith("rows") else f"/mnt/{source.strip('/')}"
    if source.startswith("/"):
        return Mount(type="bind", source=source, target=target, read_only=bool(flag))
    return Mount(
        source=volume_name(source).replace("-N", f"-{SLOT}"),
        target=target,
        read_only=bool(flag),
        volume_options=VolumeOptions(labels={labels.STACK: STACK}),
    )


# What a service is like when a step first names it
USUAL = {
    "db": Entry("db", "postgres:17", "data", backup="yes"),
    "pg": Entry("pg", "postgres:17", "rows"),  # at its usual path, where `rows2` can replace it
    "new": Entry("new", "postgres:17", "rows2"),  # gets a dump of it, as in an upgrade
    "web": Entry("web", "web:1", "uploads"),
    "worker": Entry("worker", "worker:1", "uploads"),
    "agent": Entry("agent", "agent:1", "uploads", owner="db"),
    "report": Entry("report", "report:1", "data:ro"),
    "queue": Entry("queue", "queue:1", "part-N", replicas="2"),
    "files": Entry("files", "files:1", "/srv/files"),
}
