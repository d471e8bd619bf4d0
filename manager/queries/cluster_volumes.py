"""Finds the tasks and secrets of cluster volumes, and the volumes of tasks. Does no I/O."""

from collections.abc import Iterable

from common.errors import Invalid
from common.model.mounts import Mount
from common.model.secret import Secret
from common.model.task import Task, TaskSpec
from common.model.volume import ClusterVolume
from manager.queries import visibility
from manager.store.view import View

CLUSTER = "cluster"  # type of mounts that use a cluster volume
GROUP = "group:"  # prefix of a mount's source that accepts any volume of a group


def cluster_mounts(spec: TaskSpec) -> tuple[Mount, ...]:
    """Return the mounts of a task that use cluster volumes."""
    found = spec.container_spec.mounts if spec.container_spec is not None else ()
    return tuple(mount for mount in found if mount.type == CLUSTER) if found else ()


def may_be_using_volumes(task: Task) -> bool:
    """Whether `task` is on a node and has not ended, so that it may be using its volumes."""
    return bool(task.node_id) and task.status.state.on_node


def tasks_using(view: View, volume: ClusterVolume) -> Iterable[Task]:
    """Yield the unfinished tasks that use `volume`."""
    for status in volume.publish_status:
        for task in view.find(Task, node_id=status.node_id):
            if may_be_using_volumes(task) and any(each.id == volume.id for each in task.volumes):
                yield task


def plugin_secrets(view: View, volume: ClusterVolume, *, complete: bool = True) -> dict[str, str]:
    """Return the secrets that the plugin gets with each call for `volume`.

    Raises Invalid if a secret is missing or not a text. Without `complete`, such secrets are left
    out, because a plugin may not need them to detach or delete a volume.
    """
    found = {}
    for reference in volume.spec.secrets:
        secret = next(iter(view.find(Secret, name=reference.secret.lower())), None)
        problem = "does not exist; create it again"
        if secret is not None:
            try:
                found[reference.key] = secret.spec.data.decode()
                continue
            except UnicodeDecodeError:
                problem = "is not a text"
        if complete:
            raise Invalid(f"volume {volume.name} needs secret {reference.secret}, which {problem}")
    return found


def volumes_using_secret(view: View, secret_name: str) -> list[str]:
    """Return the names of the volumes whose plugin gets this secret, for an error."""
    return sorted(
        visibility.visible_name(volume)
        for volume in view.find(ClusterVolume)
        if any(reference.secret.lower() == secret_name.lower() for reference in volume.spec.secrets)
    )
