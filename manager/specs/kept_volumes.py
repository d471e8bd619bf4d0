"""Decides which local volumes of a node no prune may take. Does no I/O.

A drained node has no tasks, so it cannot see by itself that a service waits for its files.
"""

from common.model.node import Node
from common.model.service import Service
from common.model.volume import VolumeHome
from manager.specs import homes, local_volumes
from manager.store.view import View


def kept_on(view: View, node_id: str) -> dict[str, str]:
    """Return volume -> service for the names under which the node may have a service's files.

    These are the homes of existing services, the copies that they had to leave there, and the
    volumes that they mount and that have no other home.
    """
    services = {one.spec.name.lower(): one for one in view.all(Service) if not one.pending_delete}
    kept = {
        home.volume: services[home.service].spec.name
        for home in view.all(VolumeHome)
        if home.service in services and node_id in (home.node_id, *home.left)
    }
    node = view.get(Node, node_id)
    for service in services.values():
        mounts = local_volumes.volume_mounts(service.spec.task_template)
        slots = local_volumes.slots_of(service)
        for slot in slots if any("{{" in mount.source for mount in mounts) else slots[:1]:
            with_homes = local_volumes.with_homes(service, slot)
            for volume in local_volumes.volumes_of(service, slot, node=node):
                home = homes.home_of(view, service, volume.name)
                if volume.name not in with_homes or home is None or home.is_lost:
                    kept.setdefault(volume.name, service.spec.name)
    return kept
