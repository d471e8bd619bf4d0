"""Says which data a service would start without, and which flag takes it along."""

import shlex
from collections.abc import Mapping

from common.model.deployment import DATA, Loss
from manager.deployments.data_mounts import (
    Database,
    DataMount,
    StackData,
    read_decisions,
    read_renames,
)
from manager.store.view import View
from manager.volume_rules import records
from manager.volume_rules.nodes_with_copies import format_node_names
from manager.volume_rules.remedies import SHOWN_MAX


class DataLossTexts:
    """Words the losses of one deployment. `labels` are those of the deployed stack."""

    def __init__(self, view: View, stack: str, labels: Mapping[str, str], after: StackData) -> None:
        self._view = view
        self._prefix = f"{stack}_"
        self._decisions = read_decisions(labels)
        self._renames = read_renames(labels)
        self._after = after

    def replaced(self, old: DataMount, new: DataMount, *, is_taken: bool = False) -> Loss:
        """Describe that `new` takes the place of `old`. `is_taken`: also that of another one."""
        text = f"{new.service} gets {_describe(new)} at {new.target}, without {self._data(old)}"
        flag = "" if is_taken else self._flag(old, new)
        keep = f"to take the data along, add: {flag}" if flag else self._mount_again(old)
        return Loss(kind=DATA, subject=_subject(old), text=text, keep=keep)

    def moved_database(self, old: DataMount, new: Database) -> Loss:
        """Describe that the server `new` does not find its data in `old`."""
        place = "no volume for its database"
        if new.mount is not None and new.mount.record == old.record:
            place = "another directory of its volume for its database"
        elif new.mount is not None:
            place = f"{_describe(new.mount)} for its database"
        text = f"{new.service} gets {place}, without {self._data(old)}"
        keep = f"{self._mount_again(old)}, and leave the server's data directory as it was"
        return Loss(kind=DATA, subject=_subject(old), text=text, keep=keep)

    def excluded(self, old: DataMount) -> Loss:
        """Describe that the constraints of its service keep it from the nodes that have `old`."""
        text = f"the constraints of {old.service} make it start without {self._data(old)}"
        keep = "to keep the data, leave the constraints as they were, or move the volume first"
        return Loss(kind=DATA, subject=_subject(old), text=text, keep=keep)

    def ignored_options(self, old: DataMount) -> Loss:
        """Describe that only the nodes without `old` would apply its new options."""
        text = (
            f"options and drivers count only for a new volume, so on any other node {old.service} "
            f"starts without {self._data(old)}"
        )
        keep = "to keep the data, remove the options; or use them for a new volume, and copy it"
        return Loss(kind=DATA, subject=_subject(old), text=text, keep=keep)

    def _data(self, old: DataMount) -> str:
        text = f"the data of {_describe(old)}"
        if copies := records.existing_copies(records.get(self._view, old.record)):
            text += f", which stays on {format_node_names(copies[:SHOWN_MAX])}"
        return text

    def _mount_again(self, old: DataMount) -> str:
        name = old.path or old.source.removeprefix(self._prefix)
        return f"to keep the data, mount {name} at {old.target} again"

    def _flag(self, old: DataMount, new: DataMount) -> str:
        """Return the option that gives `new` the files of `old`, or "" if none can."""
        if old.is_bind:
            return f"--path {shlex.quote(f'{new.path}={old.source}')}" if new.path else ""
        new_name = new.path or new.source.removeprefix(self._prefix)
        is_kept = any(mount.place == old.place for mount in self._after.mounts)
        if new.is_bind or not new_name or new.driver != old.driver or is_kept:
            return ""
        if old.source == new.source and not new.path:
            return ""
        old_name = self._old_name(old, new)
        if old.is_file and not new.is_file and new.target / old.subpath.name != old.target:
            return ""  # the directory would have the file under another name
        if new.is_file and not old.is_file and new.target.is_relative_to(old.target):
            old_name += f"/{new.target.relative_to(old.target)}"
        return f"--rename-volume {shlex.quote(f'{old_name}={new_name}')}"

    def _old_name(self, old: DataMount, new: DataMount) -> str:
        """Return the name by which the command finds `old`: that in the compose file, if it can."""
        decision = self._decisions.get(old.path)
        if decision is not None and decision.source == old.source:
            return old.path
        name = old.source if old.source in self._renames else old.source.removeprefix(self._prefix)
        # A subpath that the compose file states is added to that of the flag.
        if old.subpath.parts and old.subpath != new.subpath:
            name += f"/{old.subpath}"
        return name


def _subject(mount: DataMount) -> str:
    return f"{mount.record}/{mount.subpath}" if mount.subpath.parts else mount.record


def _describe(mount: DataMount) -> str:
    if mount.is_bind:
        return f"the directory {mount.source}"
    if not mount.record:
        return f"a copy of {mount.path}" if mount.path else "a temporary volume"
    if mount.path:
        return f"{mount.path} (volume {mount.record})"
    return f"volume {_subject(mount)}"
