"""Finds the backups for a kept anonymous volume by its service and path. Does no I/O.

Its name does not lead there: that may be random, and is a new one after a removal of the service.
"""

from collections.abc import Iterator, Sequence

from common.model.backups import BackupPlan, Snapshot
from common.model.service import Service
from common.model.volume import VolumeRecord
from common.volumes import anonymous_volumes
from manager.backups import snapshot_selection
from manager.backups.restore.request import RestoreRequest
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import consumers, records


def find_saved_name(
    view: View,
    plan: BackupPlan,
    snapshots: Sequence[Snapshot],
    request: RestoreRequest,
    volume: str,
) -> str:
    """Return the name that the files for `volume` have in the repository, or "" if it has none."""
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
        if best := max(fitting, key=lambda one: (one.name in present, one.made_at), default=None):
            return best.name
    return ""


def _present_names(view: View, service: str, path: str) -> Iterator[str]:
    for found in view.find(Service, name=service):
        if name := local_volumes.anonymous_names(found).get(path):
            yield name


def _earlier_names(view: View, service: str, path: str) -> Iterator[str]:
    yield anonymous_volumes.volume_name(service, path)
    left = view.find(VolumeRecord, anonymous_of=service.lower())
    yield from (record.id for record in left if record.anonymous_path == path)
