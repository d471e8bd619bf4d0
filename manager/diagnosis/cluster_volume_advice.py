"""Explains why nodes cannot have the cluster volumes of a task."""

from common.model.remedy import command
from common.model.task import Task
from common.model.volume import ClusterVolume
from manager.diagnosis.advice import Advice, combine_advice, format_names, scale_down_remedies
from manager.diagnosis.placement_analyzer import PlacementFailure
from manager.queries.cluster_volumes import GROUP, cluster_mounts, may_be_using_volumes
from manager.queries.nodes import hostname_or_id
from manager.scheduler import volume_set


def explain_unusable_volumes(case: PlacementFailure) -> Advice:
    """Return the advice for each mount that gets no volume on the closest node."""
    volumes = case.view.find(ClusterVolume)
    found = []
    for source in dict.fromkeys(mount.source for mount in cluster_mounts(case.task.spec)):
        group = source.removeprefix(GROUP) if source.startswith(GROUP) else None
        own = [v for v in volumes if v.spec.group == group or v.name.lower() == source.lower()]
        if not own:
            end = ["--"] if source.startswith("-") else []  # a name must not become a flag
            named = ["--group", group, "NAME"] if group is not None else [*end, source]
            create = command("volume", "create", "--driver", "PLUGIN", "--type", "mount", *named)
            found.append(Advice((f"there is no volume {source}",), ("create it: " + create,)))
        elif all(advice := [_volume(case, volume) for volume in own]):
            found += filter(None, advice[:1])
    if found:
        return combine_advice(found)
    reason = f"the plugin allows no more volumes on {case.node_names}"
    return Advice((reason,), ("add a node that has the plugin",))


def _volume(case: PlacementFailure, volume: ClusterVolume) -> Advice | None:
    """Return why the closest node cannot have `volume`, or None if it can."""
    node, name = case.nodes[0], volume.name
    if text := volume_set.unavailable_reason(volume):
        reasons = (f"volume {name} {text}",)
        if volume.pending_delete:
            return Advice(reasons, (f"mount another volume than {name}",))
        if volume.info is None:
            way = f"start the plugin {volume.driver} on the managers, or correct its error"
            return Advice(reasons, (way,))
        allow = command("volume", "update", "--availability", "active", name)
        return Advice(reasons, ("allow its use: " + allow,))
    if volume_set.node_csi_info(volume, node) is None:
        reason = f"the plugin {volume.driver} of volume {name} is missing on {hostname_or_id(node)}"
        return Advice((reason,), (f"start the plugin {volume.driver} on {hostname_or_id(node)}",))
    if not volume_set.can_use_volume(volume, volume_set.TasksUsingVolume(), node, writes=False):
        reason = f"volume {name} is out of reach of {case.node_names}"
        return Advice((reason,), (f"add a node in a place that reaches volume {name}",))
    users = [
        t
        for t in case.view.all(Task)
        if may_be_using_volumes(t) and any(v.id == volume.id for v in t.volumes)
    ]
    booked = volume_set.TasksUsingVolume()
    for user in users:
        booked.put(user.id, volume_set.TaskVolumeClaim(user.node_id, _writes(user, volume)))
    if volume_set.can_use_volume(volume, booked, node, writes=_writes(case.task, volume)):
        return None
    access = (
        f"scope {volume.access_mode.scope.value} and sharing {volume.access_mode.sharing.value}"
    )
    by = format_names(sorted(user.service_annotations.name for user in users))
    reasons = (f"volume {name} has {access}" + (f", and is in use by {by}" if by else ""),)
    if users and not any(user.desired_state.to_run for user in users):
        return Advice(reasons, ("wait: the task that has the volume is stopping",), passes=True)
    way = "mount it as its sharing allows, or give each task a volume of its own"
    return Advice(reasons, (way, *scale_down_remedies(case.service, len(case.tasks))))


def _writes(task: Task, volume: ClusterVolume) -> bool:
    sources = (volume.name.lower(), f"{GROUP}{volume.spec.group}".lower())
    return any(m.source.lower() in sources and not m.read_only for m in cluster_mounts(task.spec))
