"""Decides, file by file, what a mounted path has after a deployment. Does no I/O.

Files are keyed by their names in the project, such as ./data/app.ini.
"""

import posixpath
import shlex
import stat
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from common.compose.sensitive_names import may_have_key
from common.model.audit import sanitize_audit_text
from common.model.deployment import FILE, Loss
from common.model.project_mounts import ProjectFile
from common.model.stack import CheckoutFiles, FileOrigins

Files = Mapping[str, ProjectFile]

_MODES_OF_0_5_0 = (0o600, 0o644, 0o666, 0o755)


class Sender(NamedTuple):
    """Who sends files, as digests."""

    checkout: str  # of the login and its directory
    owner: str  # the same; for a role only of the login, as each CI job may get a new directory
    is_role: bool = False  # the role deploy


class PathChange(NamedTuple):
    """The deployed and the sent files of one mounted path."""

    path: str
    is_volume: bool
    deployed: Files
    sent: Files
    former: Files  # of a path that is mounted again: its last files, and those that it replaces
    has_new_choice: bool = False  # of --path
    inner_paths: Collection[str] = ()  # mounted paths whose files `sent` leaves out
    declined: Collection[str] = ()  # deployed files that a conflict keeps out of their volume


class MergedPath(NamedTuple):
    files: Files
    removed: Collection[str]
    losses: Collection[Loss] = ()


def ancestors(name: str) -> Iterator[str]:
    """Yield the directories that contain a file, the nearest first."""
    while "/" in name:
        name, _, last = name.rpartition("/")
        if last == "..":
            return
        yield name


def is_within_any(name: str, paths: Collection[str]) -> bool:
    """Return whether `name` is one of `paths`, or below one."""
    return name in paths or any(directory in paths for directory in ancestors(name))


def describe_form(file: ProjectFile) -> str:
    """Return what another checkout of the same file may lack; "" for an ordinary file."""
    if file.link:
        return "link"
    if file.is_private or file.owner is not None:
        return f"{file.mode:o} {file.owner}"
    return ""


def with_deployed_modes(change: PathChange, private_modes: Mapping[str, int]) -> PathChange:
    """Return `change` with the directories that are deployed as private, if no file changes.

    Release 0.6.0 kept the mode of each private directory. To open it would replace the tasks.
    """
    entries = {name: ProjectFile("", None, mode) for name, mode in private_modes.items()}
    kept = {name: entry for name, entry in entries.items() if change.deployed.get(name) == entry}
    if not kept or any(_data(change.deployed, n) != file.data for n, file in change.sent.items()):
        return change
    return change._replace(sent={**kept, **change.sent})


def merge_rollback(change: PathChange, inherited: Collection[str]) -> MergedPath:
    """Return the files after a rollback. Of the later ones, a volume keeps only the `inherited`.

    The history has the others, and a node deletes only what it has written and nobody has changed.
    """
    files = dict(change.sent)
    if not change.is_volume:
        return MergedPath(files, ())
    directories = _directories(files)
    removed = []
    for name, file in change.deployed.items():
        if name in change.sent:
            continue
        if name not in inherited:
            removed.append(name)
        elif file.data is not None and _has_room(name, change.sent, directories):
            files[name] = file
    return MergedPath(_without_implied_directories(files), removed)


class FileMerge:
    """Merges the paths of one deployment, and collects the origins of their files."""

    def __init__(
        self,
        checkout: CheckoutFiles | None,
        sender: Sender,
        origins: FileOrigins,
        live_paths: Collection[str],
        *,
        last_owner: str,
    ) -> None:
        """`checkout` is None for a command of release 0.5.0. `live_paths` were deployed before.

        `last_owner` has last sent files, and so those that have no recorded origin.
        """
        self._last_owner = last_owner
        self._is_old_command = checkout is None
        self._checkout = checkout or CheckoutFiles()
        self._sender = sender
        self._origins = origins
        self._live_paths = live_paths
        self._tracked = set(self._checkout.tracked)
        self._unsent = set(self._checkout.unsent)
        self._not_checked_out = self._tracked & self._unsent
        self._deleted = set(self._checkout.deleted)
        self._state = set(self._checkout.state)
        self._was_in_git = set(origins.in_git)
        self._inherited = set(origins.inherited)
        forms = {entry.sender: entry.forms for entry in origins.checkouts}
        self._last_forms = forms.get(sender.checkout)
        self.in_git = set(origins.in_git)
        self.senders = dict(origins.senders)

    def merge(self, change: PathChange, accepted: Collection[str]) -> MergedPath:
        """Return the files of a path. Of the losses that can be avoided, only `accepted` happen."""
        losses: list[Loss] = []
        files = self._take_sent_files(change, losses)
        removed = self._keep_lacking_files(change, files, losses, accepted)
        removed += self._merge_directories(change, files)
        for name in files:
            self._record_origin(change, name, files[name])
        return MergedPath(_without_implied_directories(files), removed, losses)

    def _take_sent_files(self, change: PathChange, losses: list[Loss]) -> dict[str, ProjectFile]:
        files: dict[str, ProjectFile] = {}
        deployed_files = change.deployed.keys() - _directory_entries(change.deployed)
        may_add = self._sender.is_role or any(map(self._is_own, deployed_files))
        for name, file in change.sent.items():
            if file.data is None:
                continue
            if file.link and (copies := self._deployed_copies(change, name)):
                files |= copies
                continue
            before = change.deployed.get(name)
            if before is not None and before.data is None:
                before = None
            if before is not None and name in self._unsent:  # `file` is only a blank
                files[name] = before
                continue
            is_harmless = name in change.declined and not self._needs_yes(change, name, None)
            known = before or change.former.get(name)
            if self._needs_yes(change, name, known) and not is_harmless:
                if self._checkout.keep_files:
                    if before is not None:
                        files[name] = before
                    continue
                is_entitled = may_add if before is None else self._is_own(name)
                if not is_entitled or not _is_plain_copy(change, name):
                    losses.append(self._entry_loss(change, name, known))
            if before is None or self._is_form_edited(change, name):
                files[name] = file
            else:
                files[name] = _with_deployed_form(file, before)
        return files

    def _deployed_copies(self, change: PathChange, name: str) -> Files:
        """Return the files that release 0.5.0 has made of a link, while they are up to date."""
        if name in change.deployed and change.deployed[name].link:
            return {}  # without a search, which would take long for thousands of links
        copies = _below(change.deployed, name)
        if not copies or any(file.link for file in copies.values()):
            return {}
        if self._is_form_edited(change, name):
            return {}
        # A target that has links, too, is compared by the copies that were made of these.
        target = _link_target(name, change.sent[name].link)
        if _contents(change.deployed, target) != _contents(copies, name):
            return {}
        return copies if _is_unchanged(change, target) else {}

    def _needs_yes(self, change: PathChange, name: str, before: ProjectFile | None) -> bool:
        """Return whether the sent file may be a leftover of its computer, and would change this."""
        if before is not None and _has_same_content(before, change.sent[name]):
            return False
        if self._is_old_command or name in self._tracked:
            return False
        if is_within_any(name, self._checkout.chosen_paths):
            return False
        if not is_within_any(name, self._live_paths):
            return False
        is_in_repository = change.path in self._checkout.paths_in_git
        if before is not None and name in self._was_in_git and not is_in_repository:
            return False
        if name in self._state:
            return True
        if before is not None and self._has_sent(name):
            # A CI job may write its own settings, but programs may have written those of a laptop.
            return is_in_repository and (change.is_volume or not self._sender.is_role)
        is_new_in_export = self._sender.is_role and before is None  # CI jobs often get no .git
        if is_in_repository or (self._origins.has_git and not is_new_in_export):
            return True
        # Without git, a file is the author's, unless programs write to its directory.
        began_empty = all(file.data is None for file in (change.deployed or change.former).values())
        has_local_run = change.path in self._checkout.paths_with_local_run
        return change.is_volume and (began_empty or has_local_run)

    def _has_sent(self, name: str) -> bool:
        return self._origins.senders.get(name) in (self._sender.owner, self._sender.checkout)

    def _is_own(self, name: str) -> bool:
        """Return whether a deployed file is outside of git, and from this sender."""
        if name in self._origins.senders:
            return self._has_sent(name)
        is_in_git = name in self._was_in_git or name in self._tracked
        return not is_in_git and self._last_owner == self._sender.owner

    def _may_remove(self, change: PathChange, name: str) -> bool:
        """Return whether a file that git is not known to have goes unasked."""
        if name in change.declined and self._is_own(name):
            return True
        if _is_key(change, name):
            return False
        if self._is_old_command:  # it cannot say what git has, and cannot confirm
            may_be_upload = change.is_volume and name in self._inherited
            return name not in self._origins.senders and not may_be_upload
        if change.is_volume:
            return False
        return self._is_own(name) or is_within_any(name, self._checkout.chosen_paths)

    def _entry_loss(self, change: PathChange, name: str, before: ProjectFile | None) -> Loss:
        flag = f"--path {shlex.quote(f'{change.path}=copy')}"
        send = f"add: {flag}"
        if change.path in self._checkout.paths_in_git:
            send = f"use git add, or add: {flag}"
        effect = "would be added to the deployed files"
        if before is not None:
            effect = "would replace the deployed file"
        return _loss(
            name,
            f"is not in git, and {effect}",
            f"to leave it out, add: --keep-files; if it belongs to the project, {send}",
        )

    def _is_form_edited(self, change: PathChange, name: str) -> bool:
        """Return whether the sender has changed a form, and does not just have another umask."""
        if self._is_old_command:
            before = change.deployed.get(name)
            return before is None or (before.mode in _MODES_OF_0_5_0 and not before.is_extended)
        form = describe_form(change.sent[name]) if name in change.sent else ""
        if change.has_new_choice and form:
            return True
        if self._last_forms is None:
            return False
        return form != self._last_forms.get(name, "")

    def _keep_lacking_files(
        self,
        change: PathChange,
        files: dict[str, ProjectFile],
        losses: list[Loss],
        accepted: Collection[str],
    ) -> list[str]:
        """Add the deployed files that stay although they are not sent. Return those that go."""
        directories = _directories(files)
        removed = []
        for name, file in change.deployed.items():
            if file.data is None or name in files:
                continue
            has_room = _has_room(name, files, directories)
            is_unsent = self._is_only_unsent(name) or is_within_any(name, change.inner_paths)
            came_from_git = self._came_from_git(name, files)
            is_kept = self._checkout.keep_files and not came_from_git
            if has_room and (is_kept or is_unsent):
                files[name] = file
                continue
            if not came_from_git and not self._may_remove(change, name):
                may_stay = has_room and self._is_only_absent(change, name)
                loss = _removal_loss(name, has_room=has_room, may_stay=may_stay)
                losses.append(loss)
                if may_stay and loss.id not in accepted:
                    files[name] = file
                    continue
            removed.append(name)
        return removed

    def _is_only_absent(self, change: PathChange, name: str) -> bool:
        """Return whether the sender lacks a file as each clone does, and has not deleted it."""
        if self._is_old_command or name in self._deleted:
            return False
        has_git = self._origins.has_git or change.path in self._checkout.paths_in_git
        return has_git and bool(self._origins.senders.get(name)) and not self._has_sent(name)

    def _is_only_unsent(self, name: str) -> bool:
        return name not in self._deleted and is_within_any(name, self._unsent)

    def _came_from_git(self, name: str, files: Files) -> bool:
        if name in self._was_in_git:
            return True
        if name in self._origins.senders:
            return False
        # Release 0.5.0 has deployed it, perhaps by following a link that is now sent as one.
        links = (above for above in ancestors(name) if above in files and files[above].link)
        return name in self._deleted or any(link in self._tracked for link in links)

    def _merge_directories(self, change: PathChange, files: dict[str, ProjectFile]) -> list[str]:
        """Add the entries of empty and private directories. Return those that go."""
        needed = _directories(files)
        existing = _directories(change.deployed)
        if is_within_any(change.path, self._live_paths):
            existing.add(change.path)
        # Programs change the mode and owner of their data directories.
        has_local_run = change.path in self._checkout.paths_with_local_run
        removed = []
        for name in sorted(_directory_entries(change.deployed) | _directory_entries(change.sent)):
            if name in files or not _has_room(name, files, ()):
                continue
            is_wanted = name in needed or name == change.path or self._keeps_empty(change, name)
            if not is_wanted:
                if name in change.deployed:
                    removed.append(name)
                continue
            is_edited = not has_local_run and self._is_form_edited(change, name)
            is_new = name not in existing or is_edited
            entry = (change.sent if is_new else change.deployed).get(name)
            if entry is not None and entry.data is None:
                files[name] = entry
            elif name != change.path:
                files[name] = ProjectFile("", None, 0o755)
        return removed

    def _keeps_empty(self, change: PathChange, name: str) -> bool:
        """Return whether an empty directory is deployed. Git's checkouts do not agree on these."""
        if name in change.sent and change.sent[name].data is None:
            return name in change.deployed or not self._needs_yes(change, name, None)
        if self._is_only_unsent(name):
            return True
        has_git = self._origins.has_git or change.path in self._checkout.paths_in_git
        return (has_git or self._checkout.keep_files) and name not in self._was_in_git

    def _record_origin(self, change: PathChange, name: str, file: ProjectFile) -> None:
        sent = change.sent.get(name)
        before = change.deployed.get(name)
        is_from_here = sent is not None and _has_same_content(sent, file)
        is_changed = before is None or not _has_same_content(before, file)
        if name in self._tracked:
            self.in_git.add(name)
            self.senders.pop(name, None)
            return
        if sent is None and is_within_any(name, self._not_checked_out):
            return
        if self._is_old_command:
            if is_changed and name in self.senders:
                self.senders[name] = ""
            return
        is_kept = self._checkout.keep_files and name not in self._was_in_git
        if sent is None and not is_kept and not self._is_only_unsent(name):
            return  # a directory, or the copy of a link
        is_in_repository = change.path in self._checkout.paths_in_git
        if name in self._was_in_git and sent is not None and not is_in_repository:
            return
        self.in_git.discard(name)
        if is_from_here and (is_changed or not self.senders.get(name)):
            self.senders[name] = self._sender.owner
        else:
            self.senders.setdefault(name, "")


def _is_plain_copy(change: PathChange, name: str) -> bool:
    """Return whether a file is in no volume and is no key, so that it is just part of a release."""
    return not change.is_volume and not _is_key(change, name)


def _is_key(change: PathChange, name: str) -> bool:
    versions = (files[name] for files in (change.deployed, change.sent) if name in files)
    return any(may_have_key(name, file.data or b"") for file in versions)


def _removal_loss(name: str, *, has_room: bool, may_stay: bool) -> Loss:
    what = "is missing here, and would be deleted; git is not known to have a copy"
    loss = _loss(name, what, "to keep it, add: --keep-files" if has_room else "")
    if not may_stay:
        return loss
    why = "it is missing here, but another checkout has sent it; to delete it, add: --accept-losses"
    return replace(loss, otherwise=f"{sanitize_audit_text(name)} stays deployed: {why}")


def _loss(name: str, what: str, keep: str) -> Loss:
    return Loss(
        kind=FILE,
        subject=name,
        text=f"{sanitize_audit_text(name)} {what}",
        keep=sanitize_audit_text(keep),
    )


def _has_same_content(file: ProjectFile, other: ProjectFile) -> bool:
    return (
        file.data == other.data
        and file.link == other.link
        and file.mode & stat.S_IXUSR == other.mode & stat.S_IXUSR
    )


def _with_deployed_form(file: ProjectFile, before: ProjectFile) -> ProjectFile:
    """Return `file` so that a checkout without private modes and owners takes none away."""
    if _has_same_content(file, before):
        return before
    if file.link or before.link:
        return file
    mode = file.mode
    if before.is_private:
        mode &= before.mode | stat.S_IXUSR
    return replace(file, mode=mode, owner=file.owner or before.owner)


def _directory_entries(files: Files) -> set[str]:
    return {name for name, file in files.items() if file.data is None}


def _parents(files: Files) -> set[str]:
    return {directory for name in files for directory in ancestors(name)}


def _directories(files: Files) -> set[str]:
    return _parents(files) | _directory_entries(files)


def _has_room(name: str, files: Files, directories: Collection[str]) -> bool:
    """Return whether a file can be added: no directory has its name, and no file is above it."""
    above = (files[directory] for directory in ancestors(name) if directory in files)
    return name not in directories and all(file.data is None for file in above)


def _without_implied_directories(files: Files) -> Files:
    parents = _parents(files)
    return {name: file for name, file in files.items() if name not in parents or file.is_extended}


def _below(files: Files, top: str) -> Files:
    return {name: file for name, file in files.items() if f"{name}/".startswith(f"{top}/")}


def _contents(files: Files, top: str) -> dict[str, bytes | None]:
    """Return the data at and below `top`, by the rest of its names."""
    return {name.removeprefix(top): file.data for name, file in _below(files, top).items()}


def _is_unchanged(change: PathChange, top: str) -> bool:
    """Return whether the files at and below `top` are as deployed, and so are links' targets."""
    waiting = [top]
    seen = {top}
    while waiting:
        directory = waiting.pop()
        sent = _below(change.sent, directory)
        links = {name for name, file in sent.items() if file.link}
        deployed = _below(change.deployed, directory)
        for name in sent.keys() | deployed.keys():
            if not is_within_any(name, links) and _data(sent, name) != _data(deployed, name):
                return False
        targets = {_link_target(name, sent[name].link) for name in links} - seen
        waiting += targets
        seen |= targets
    return True


def _data(files: Files, name: str) -> bytes | None:
    return files[name].data if name in files else None


def _link_target(name: str, link: str) -> str:
    """Return the target's name in the project. Outside of it, that is no file's name."""
    names = [] if link.startswith("/") else name.split("/")[:-1]
    for step in posixpath.normpath(link).split("/"):
        if step == ".." and names and names[-1] != "..":
            names.pop()
        elif step != ".":
            names.append(step)
    return "/".join(names)
