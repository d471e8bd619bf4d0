"""Creates the specs of the jobs that back up and restore the volumes of a service.

Does no I/O. Both jobs get their image, environment, secrets and mounts from a job of the user,
which is the template. The backup job also runs the template's command. The restore job runs the
command in the template's label `shoal.backup.restore`. The volumes of the service are mounted below
/volumes.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from common.model import extension_labels as labels
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Node, NodeDescription
from common.model.service import GlobalJob, ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.task import ContainerSpec, Placement, Platform, RestartPolicy, TaskSpec
from manager.specs import defaults, local_volumes
from manager.specs.backup_job_names import backup_job_name, restore_job_name
from manager.specs.local_volumes import VolumeScope

VOLUMES = "/volumes"  # directory in which each volume is mounted, under its name
# Labels of the template are not copied to the job if they begin with one of these texts. Without
# the label of its stack, a socket of the API would reach all stacks, and shoal.apart could mean the
# services of others. A restore would wait for ever for a service that it has stopped.
_NOT_TAKEN = (
    labels.API, labels.SCHEDULE, labels.BACKUP, labels.STACK, labels.VOLUMES, labels.APART,
    labels.NEAR, labels.DEPENDS_ON,
)  # fmt: skip
_ANY_NODE = Node(
    id="{{.Node.ID}}",
    description=NodeDescription(
        hostname="{{.Node.Hostname}}",
        platform=Platform(os="linux", architecture="{{.Node.Platform.Architecture}}"),
    ),
)


def service_volume_names(
    service: Service, job: Service | None, node: Node = _ANY_NODE
) -> tuple[str, ...]:
    """Return the names that the volumes of a service's tasks have on `node`.

    Without `node`, names that depend on the node stay templates, which the job's tasks fill in.
    `job` is the present backup job.
    """
    slots, left_out = (
        local_volumes.initial_slots(service),
        local_volumes.excluded_from_backups(service),
    )
    first = local_volumes.task_volumes(service, slots[0])
    has_slots = any(v.scope is VolumeScope.SLOT and v.name not in left_out for v in first)
    found = (
        volume.name
        for slot in (_slots(service, job) if has_slots else slots[:1])
        for volume in local_volumes.task_volumes(service, slot, node=node)
    )
    return tuple(name for name in dict.fromkeys(found) if name not in left_out)


def _slots(service: Service, job: Service | None) -> Iterable[int]:
    """Return the slots of `service`. If it is scaled to 0, only its backup job still knows them."""
    slots = local_volumes.initial_slots(service)
    if job is None or service.spec.mode.replicated is None or defaults.replicas(service.spec):
        return slots
    mounts = local_volumes.volume_mounts(job.spec.task_template)
    earlier = (
        local_volumes.first_slot_mounting(service, mount.source, _ANY_NODE) for mount in mounts
    )
    return sorted({*slots, *filter(None, earlier)})


def volume_driver(service: Service, volume: str, node: Node = _ANY_NODE) -> DriverConfig | None:
    """Return the driver and options that `service` gives `volume`, or None for a plain volume."""
    slot = local_volumes.first_slot_mounting(service, volume, node) or 0
    for mount in local_volumes.volume_mounts(service.spec.task_template):
        alone = TaskSpec(container_spec=ContainerSpec(mounts=(mount,)))
        [found] = local_volumes.task_volumes(service, slot, alone, node)
        if found.name == volume and not found.is_plain and mount.volume_options is not None:
            return mount.volume_options.driver_config
    return None


def _for_reading(service: Service, volume: str) -> Mount:
    """Return the mount of a backup job, which creates the volume if no task has done so yet.

    Without its options, the service would then write to the node's disk instead of a file server.
    """
    mount = Mount(type="volume", source=volume, target=f"{VOLUMES}/{volume}", read_only=True)
    driver = volume_driver(service, volume)
    # A node would fill templates with the values of the job.
    if driver is None or any("{{" in value for value in driver.options.values()):
        return mount
    return replace(mount, volume_options=VolumeOptions(driver_config=driver, no_copy=True))


def backup_job_spec(
    of: Service, template: ServiceSpec, nodes: Iterable[str], present: Service | None = None
) -> ServiceSpec:
    """Return the spec of a job that runs on each of `nodes` when a backup of a service is due."""
    service = of.spec
    mounts = [_for_reading(of, name) for name in service_volume_names(of, present)]
    taken = {
        labels.SCHEDULE: service.labels[labels.BACKUP],
        **{
            name: service.labels[name] for name in (labels.BACKUP_BEFORE,) if name in service.labels
        },
    }
    # The job has no label of a stack, so it would not find the services that a compose file names.
    if labels.DEPENDS_ON in template.labels and labels.STACK not in template.labels:
        taken[labels.DEPENDS_ON] = template.labels[labels.DEPENDS_ON]
    job = _job(backup_job_name(service.name), service, template, nodes, mounts, taken)
    return replace(job, mode=ServiceMode(global_job=GlobalJob()))


def restore_job_spec(
    service: ServiceSpec,
    template: ServiceSpec,
    node: str,
    volumes: Mapping[str, str],
    version: str,
) -> ServiceSpec:
    """Return the spec of a job that runs on `node`, and restores `version` of the backup.

    `volumes` maps each volume that will be replaced to the name of the new, empty volume.
    """
    # The image may have files under /volumes. They must not be copied to the new volumes.
    options = VolumeOptions(no_copy=True)
    mounts = [
        Mount(type="volume", source=new, target=f"{VOLUMES}/{name}", volume_options=options)
        for name, new in volumes.items()
    ]
    job = _job(restore_job_name(service.name), service, template, (node,), mounts, {})
    task = job.task_template
    container = task.container_spec or ContainerSpec()
    command = template.labels[labels.BACKUP_RESTORE]
    container = replace(
        container,
        command=("sh", "-c", command),
        args=(),
        env=(*container.env, f"SHOAL_BACKUP_VERSION={version}"),
    )
    once = RestartPolicy(condition="none")
    return replace(
        job,
        mode=ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1)),
        task_template=replace(task, container_spec=container, restart_policy=once),
    )


def _job(
    name: str,
    service: ServiceSpec,
    template: ServiceSpec,
    nodes: Iterable[str],
    mounts: Iterable[Mount],
    more_labels: Mapping[str, str],
) -> ServiceSpec:
    task = template.task_template
    container = task.container_spec or ContainerSpec()
    # By this label, the job belongs to the stack, whose roles can then read all its settings. So it
    # belongs to none if these come from outside of the stack.
    stack = service.labels.get(labels.STACK, "")
    marks = {key: value for key, value in container.labels.items() if key != labels.STACK}
    if stack and template.labels.get(labels.STACK) == stack:
        marks[labels.STACK] = stack
    container = replace(
        container,
        labels=marks,
        mounts=(*container.mounts, *mounts),
        env=(*container.env, f"SHOAL_BACKUP_SERVICE={service.name}"),
        api_socket=False,
    )
    own = {key: v for key, v in template.labels.items() if not key.startswith(_NOT_TAKEN)}
    placement = Placement(constraints=(f"node.id in ({', '.join(sorted(nodes))})",))
    return ServiceSpec(
        name=name,
        labels=own | {labels.BACKUP_OF: service.name} | dict(more_labels),
        task_template=replace(task, container_spec=container, placement=placement),
    )
