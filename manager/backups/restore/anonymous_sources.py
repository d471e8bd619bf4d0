"""Finds the backups for a kept anonymous volume by its service and path. Does no I/O.

Its name does not lead there: that may be random, and is a new one after a removal of the service.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from common.model.backups import BackupPlan, Snapshot
from common.model.service import Service
from common.model.volume import VolumeRecord
from common.volumes import anonymous_volumes
from manager.backups import snapshot_selection
from manager.backups.restore.request import RestoreRequest
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import consumers, records


def find_saved_names(
    view: View,
    plan: BackupPlan,
    snapshots: Sequence[Snapshot],
    request: RestoreRequest,
    volume: str,
) -> list[str]:
    """Return the names that the files for `volume` have in the repository, the best one first."""
    path = records.get(view, volume).anonymous_path
    for user in consumers.services_mounting(view, volume):
        own = consumers.service_stack(user.spec)
        stack = request.source or own
        service = f"{stack}_{user.spec.name.removeprefix(f'{own}_')}"
        present = set(_present_names(view, service, path))
        names = present.union(_earlier_names(view, service, path))
        found = [one for one in snapshots if one.stack == stack and one.name in names]
        saved = snapshot_selection.names_up_to(plan, found, names, request.version)
        fitting = (one for one in found if one.name in saved)
        ranked = sorted(fitting, key=lambda one: (one.name in present, one.made_at), reverse=True)
        if ranked:
            return [*dict.fromkeys(one.name for one in ranked)]
    return []


def named_as_successors(
    snapshots: Sequence[Snapshot], successors: Mapping[str, str]
) -> list[Snapshot]:
    """Return `snapshots`, with those of earlier volumes also under their successors' names.

    A volume that has stayed is still backed up, but those versions lead to its successor.
    """
    renamed = list(snapshots)
    for earlier, name in successors.items():
        begun = min(one.made_at for one in snapshots if one.name == name)
        before = (one for one in snapshots if one.name == earlier and one.made_at < begun)
        renamed += (replace(one, name=name) for one in before)
    return renamed


def _present_names(view: View, service: str, path: str) -> Iterator[str]:
    for found in view.find(Service, name=service):
        if name := local_volumes.anonymous_names(found).get(path):
            yield name


def _earlier_names(view: View, service: str, path: str) -> Iterator[str]:
    yield anonymous_volumes.volume_name(service, path)
    left = view.find(VolumeRecord, anonymous_of=service.lower())
    yield from (record.id for record in left if record.anonymous_path == path)
