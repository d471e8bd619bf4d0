"""Builds the commands and texts that messages about local volumes share."""

import datetime as dt
import math
import re
from collections.abc import Sequence

from common.byte_sizes import format_bytes
from common.model import extension_labels
from common.model.backups import BackupStatus, backup_version
from common.model.node import Node
from common.model.remedy import Remedy, Words, command, join_remedies
from common.model.service import Service
from common.model.volume import VolumeCopy
from manager.queries import nodes
from manager.specs import defaults, local_volumes
from manager.specs.local_volumes import SHARED
from manager.store.view import View
from manager.volume_rules import consumers, homes, newer_copies, records, sharing
from manager.volume_rules.sharing import SharingMode

SHOWN_MAX = 5  # copies, and volumes of slots, that one message names
_PIN = re.compile(r"\s*node\.(id|hostname)\s*==", re.IGNORECASE)


def set_policy_remedy(service: Service, value: str) -> Words:
    """Return how to give `service` the label shoal.volumes."""
    name = extension_labels.VOLUMES
    if consumers.service_stack(service.spec):
        return f"write {name}: {value} under deploy: labels:"
    return command("service", "update", "--label-add", f"{name}={value}", service.spec.name)


def describe_copy(copy: VolumeCopy) -> str:
    """Return a text such as "m2: had 41 MB at 2026-01-31 08:15 UTC, used by shop_web"."""
    facts = [_last_measurement(copy)]
    if copy.users:
        facts.append(f"used by {', '.join(copy.users)}")
    return f"{copy.hostname}: {', '.join(facts)}"


def _last_measurement(copy: VolumeCopy) -> str:
    """Say what the copy was like, and when. It may have been written to ever since."""
    if copy.size < 0:
        return "not measured yet"
    when = f"at {newer_copies.format_time(copy.measured_at)}" if copy.measured_at else "earlier"
    text = f"had {format_bytes(copy.size)} {when}"
    if copy.changed_at:
        changed = dt.datetime.fromtimestamp(copy.changed_at, dt.UTC)
        text += f" (then last changed {newer_copies.format_time(changed)})"
    return text


def with_services_stopped(services: list[Service], step: Words) -> Remedy:
    """Return the commands that stop `services`, run `step`, and start them again."""
    counts = {s.spec.name: defaults.replicas(s.spec) for s in services if s.spec.mode.replicated}
    before = (command("service", "scale", f"{name}=0") for name in counts)
    after = (command("service", "scale", f"{name}={count}") for name, count in counts.items())
    return join_remedies("; ", (*before, step, *after))


def with_blockers_stopped(view: View, volume: str, step: Words) -> Remedy:
    """Return `step`, a restore or its undoing, with the stops that it needs."""
    home, stopped = records.get(view, volume).home, []
    for one in consumers.services_mounting(view, volume):
        places = {
            t.node_id for t in consumers.tasks_mounting(view, one, volume) if t.desired_state.to_run
        }
        is_updating = one.update_status is not None and "completed" not in one.update_status.state
        may_spread = "" in places and not sharing.is_pinned_to_home(view, one)
        if consumers.is_always_on(one) and (places - {home, ""} or is_updating or may_spread):
            stopped.append(one)
    return with_services_stopped(stopped, step)


def can_restore(view: View, service: Service, volume: str = "") -> bool:
    """Whether `volume`, or any of `service`, has backups, and no global service is in the way."""
    has_job = extension_labels.BACKUP_BY in service.spec.labels
    names = [volume] if volume else local_volumes.volume_record_names(service)
    if not (has_job or is_in_repository(view, names)):
        return False
    return not any(
        one.spec.mode.global_ is not None
        for name in local_volumes.volume_record_names(service)
        for one in consumers.services_mounting(view, name)
    )


def is_in_repository(view: View, volumes: list[str]) -> bool:
    return any((status := view.get(BackupStatus, name)) and status.made_at for name in volumes)


def restore_remedy(view: View, service: Service, volume: str, *, needs_node: bool = True) -> Remedy:
    group = (
        "backup" if is_in_repository(view, local_volumes.volume_record_names(service)) else "volume"
    )
    to = ("--to", "NODE") if needs_node else ()
    restore = command(group, "restore", service.spec.name, *to)
    price = _restore_price(view, volume)
    return f"from {price}: " + with_blockers_stopped(view, volume, restore)


def recover_remedy(
    view: View, volume: str, node_id: str, *, disposable: Sequence[str], unsaved: Sequence[str]
) -> Remedy:
    """Return the command that restores the volumes of a lost node, with what it costs `volume`.

    Its services start with empty volumes in place of `disposable` and `unsaved`.
    """
    flags = (word for name in unsaved for word in ("--allow-empty", name))
    recover = command("node", "recover", *flags, nodes.unique_name_or_id(view, node_id))
    price = _restore_price(view, volume)
    if emptied := (*unsaved, *disposable):
        price += f", and without the files of {', '.join(emptied)}"
    return f"if it is lost, go on from {price}: " + with_blockers_stopped(view, volume, recover)


def last_good_remedy(view: View, volume: str) -> Remedy | None:
    """Return the restore of a volume whose newest backup is in doubt, or None if it is not.

    `node recover` refuses such a backup, and cannot choose a version.
    """
    status = view.get(BackupStatus, volume)
    if status is None or status.loss is None:
        return None
    version = backup_version(status.loss.last_good)
    restore = command("backup", "restore", "--version", version, "--to", "NODE", volume)
    price = f"the backup of {newer_copies.format_time(status.loss.last_good)}"
    why = f"as {volume} may have lost its data since"
    return f"if it is lost, go on from {price}, {why}: " + restore


def _restore_price(view: View, volume: str) -> str:
    status = view.get(BackupStatus, volume)
    if status is None or status.made_at is None:
        return "the last backup, without later writes"
    backup = f"the backup of {newer_copies.format_time(status.made_at)}"
    home = view.get(Node, records.get(view, volume).home)
    if home is None or home.status.down_since is None:
        return f"{backup}, without later writes"
    minutes = math.ceil((home.status.down_since - status.made_at).total_seconds() / 60)
    if minutes <= 1:
        return f"{backup}, without the last minute of writes"
    span = f"{minutes} minutes" if minutes < 120 else f"{round(minutes / 60)} hours"
    return f"{backup}, without the last {span} of writes"


def can_be_home(view: View, volume: str, node_id: str) -> bool:
    """Whether set-home takes a node: it has to have the other volumes of the services, too."""
    record = records.get(view, volume)
    needed = (
        records.get(view, at.volume)
        for one in consumers.services_mounting(view, volume)
        if sharing.sharing_mode(view, one, record) is not SharingMode.EACH
        for at in homes.locate_all(view, one, local_volumes.first_slot_mounting(one, volume) or 1)
        if at.volume != volume and (at.doubt or at.node_id not in ("", node_id))
    )
    return view.get(Node, node_id) is not None and all(
        other.is_bind_mount or other.find_copy(node_id) in records.existing_copies(other)
        for other in needed
    )


def set_home_commands(view: View, volume: str, node_id: str, *copies: str) -> Remedy:
    """Return the commands that give `volume` the files on a node, or its `copies` there."""
    steps: list[Remedy] = []
    record = records.get(view, volume)
    node = view.get(Node, node_id)
    for service in consumers.services_mounting(view, volume):
        unmet = (
            nodes.unmet_constraints(node, service.spec.task_template) if node is not None else []
        )
        if copies:  # the undo of a move changes a constraint that followed it
            unmet = [text for text in unmet if not _PIN.match(text)]
        if unmet and sharing.sharing_mode(view, service, record) is not SharingMode.EACH:
            flags = (word for text in unmet for word in ("--constraint-rm", text))
            steps.append(command("service", "update", "--detach", *flags, service.spec.name))
    named = [word for copy in copies for word in ("--copy", copy)]
    to = nodes.unique_name_or_id(view, node_id)
    return join_remedies("; ", (*steps, command("volume", "set-home", *named, volume, to)))


def second_writer_remedy(service: Service, other: Service) -> Remedy:
    """Return the remedy for a task of `service` that waits for `other` to stop."""
    return (
        f"if {service.spec.name} replaces it: "
        + command("service", "rm", other.spec.name)
        + "; or, if both can write to the same files: "
        + set_policy_remedy(service, SHARED)
    )
