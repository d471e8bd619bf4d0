"""The rules for files, judged from what the volumes have before and after each command.

A file has a name such as config/app.ini, whatever its directory is called today. No two writes have
the same text.
"""

import dataclasses
import posixpath
from collections.abc import Collection, Iterator, Mapping

from tests.support.finders.project_finder.checkouts import LocalFile
from tests.support.finders.project_finder.facts import Broken, Command, Production, mount_of

Files = Mapping[str, LocalFile]


@dataclasses.dataclass
class _History:
    """What deployments have had to do with one file of one volume."""

    settled: set[str]  # the project's versions that have arrived, or that a flag has declined
    replaceable: set[str]  # empty if the application has created the file
    is_in_git: bool
    is_touched: bool = False  # by the application
    is_withdrawn: bool = False  # the project has been deployed without it


class FileJudge:
    def __init__(self) -> None:
        self.ever_in_git: set[str] = set()
        self._histories: dict[tuple[str, str], _History] = {}  # by volume and name
        self._deployed_texts: set[str] = set()
        self._offers: dict[str, str] = {}  # the text that the last checkout with a file had
        # The leader takes these for deployed, as only the node knows that they are not Shoal's.
        self._sent_without_git: set[str] = set()
        self._perhaps_deleted: set[str] = set()  # such files that the application has touched since
        self._accepted: dict[str, str] = {}  # texts that have got a yes, and may not have arrived
        # New files that found the application's in their place. Nodes look only when a task starts,
        # so the conflict lasts until then, even if the application deletes its file.
        self._declined: set[tuple[str, str]] = set()
        self._settled: set[tuple[str, str, str]] = set()  # with texts that had no such conflict

    def declined(self, now: Production) -> set[str]:
        """Return the deployed files that are known not to have arrived."""
        return {name for volume, name in self._declined if volume == now.volume_of(name)}

    def is_replaceable(self, now: Production, name: str) -> bool:
        """Whether Shoal has created a file, and it has deployed content, as after `stack cp`."""
        history = self._histories.get((now.volume_of(name), name))
        return history is not None and now.text_of(name) in history.replaceable

    def touched(self, volume: str, name: str) -> None:
        if history := self._histories.get((volume, name)):
            history.is_touched = True
        elif name in self._sent_without_git:
            self._perhaps_deleted.add(name)

    def check_changes(
        self, before: Production, after: Production, command: Command, files: Files
    ) -> None:
        """Check each file that has changed. `files` are those that the command may deploy."""
        for volume, name, old, new in _changes(before, after):
            if command.sides.get(name) == "volume":
                raise Broken("the volume's side does not stay", name)
            history = self._histories.get((volume, name))
            if command.sides.get(name) != "project":
                _check_ownership(name, old, new, history)
            if new is None:
                self._check_deletion(name, command, files)
                self._histories.pop((volume, name), None)
                continue
            is_first = volume not in before.mounted.values()
            is_old_version = new in self._deployed_texts and (is_first or command.goes_back)
            # With --keep-files, the deployment still has an edit that was not applied before.
            is_kept = "--keep-files" in command.flags and self._offers.get(name) == new
            is_accepted = self._accepted.pop(name, None) == new
            if not is_old_version and not is_accepted and not (is_kept and name not in files):
                _check_arrival(name, new, command, files, is_first=is_first)
            self._deployed_texts.add(new)
            is_in_git = name in files and files[name].is_in_git
            self._histories[volume, name] = _History({new}, {new}, is_in_git)
            self._declined.discard((volume, name))

    def _check_deletion(self, name: str, command: Command, files: Files) -> None:
        if name in files and command.verb == "deploy" and not command.goes_back:
            raise Broken("a file that the checkout has is deleted", name)
        if command.goes_back or _is_part_of_release(name):  # the history has it
            return
        if name not in self.ever_in_git and not command.accepts(posixpath.basename(name)):
            raise Broken("a file that was never in git is deleted without a yes", name)

    def note_offer(self, after: Production, command: Command, files: Files) -> None:
        """Remember the versions that were equal or declined, and the files that have left."""
        for name, file in files.items():
            self._offers[name] = file.text
            is_chosen = any(flag.endswith("=copy") for flag in command.flags)
            is_sent = is_chosen or "--keep-files" not in command.flags
            if command.has_stopped_for(posixpath.basename(name)) and is_sent:
                self._accepted[name] = file.text
            volume = after.volume_of(name)
            history = self._histories.get((volume, name))
            if history is not None:
                history.is_in_git &= file.is_in_git
            if file.is_in_git:
                self._sent_without_git.discard(name)
            elif after.text_of(name) is not None:
                self._sent_without_git.add(name)
            if after.text_of(name) != file.text and name not in command.sides:
                continue
            if history is None and file.is_shared:
                history = _History(set(), set(), file.is_in_git, is_touched=True)
                self._histories[volume, name] = history
            if history is not None:
                history.settled.add(file.text)
                if history.replaceable and after.text_of(name) == file.text:
                    history.replaceable.add(file.text)
        for (_, name), history in self._histories.items():
            history.is_withdrawn |= name not in files
        self._note_declined(after, command)

    def _note_declined(self, after: Production, command: Command) -> None:
        earlier = self._declined
        self._declined = set()
        for key, text in after.sent.items():
            name = key[1]
            present = after.text_of(name)
            if key in self._histories or name in command.sides or present == text:
                self._settled.add((*key, text))
            elif (*key, text) not in self._settled and (present is not None or key in earlier):
                self._declined.add(key)

    def check_result(self, after: Production, command: Command, files: Files) -> None:
        """Check that a successful deployment has done what its author wants, or says why not."""
        for name, file in files.items():
            history = self._histories.get((after.volume_of(name), name))
            text = after.text_of(name)
            if history is None:
                is_taken = name in self._perhaps_deleted or name in self.declined(after)
                is_free = text is None and not is_taken
            else:
                is_free = not history.is_touched
            if text != file.text and command.sides.get(name) == "project":
                raise Broken("the chosen version does not arrive", name)
            if text == file.text or file.is_leftover or not is_free:
                continue
            if file.is_in_git:
                raise Broken("an edit in git does not arrive", name)
            if command.verb == "deploy" and not _is_said_to_stay(name, command):
                raise Broken("an edit is dropped in silence", name)
        for name in sorted(after.files().keys() - files.keys()):
            history = self._histories.get((after.volume_of(name), name))
            # A checkout that lacks a whole directory says nothing about the files in it.
            is_unknown = (
                mount_of(name) not in map(mount_of, files) and name not in command.removed_in_git
            )
            if history is not None and (is_unknown or "--keep-files" in command.flags):
                history.is_in_git = False
            if history is not None and history.is_in_git and not history.is_touched:
                raise Broken("a file that has left git stays", name)

    def check_way_back(self, after: Production, names: Collection[str]) -> None:
        """Check that a rollback to the files `names` has left no other that only Shoal wrote."""
        for name in sorted(after.files().keys() - set(names)):
            history = self._histories.get((after.volume_of(name), name))
            if history is not None and not history.is_touched:
                raise Broken("a rollback keeps a file that a later release has added", name)

    def conflicts(self, now: Production, files: Files) -> list[str]:
        """Return the deployed edits that the application's version keeps out."""
        names = []
        for name, file in files.items():
            history = self._histories.get((now.volume_of(name), name))
            text = now.text_of(name)
            if text == file.text or not file.is_shared:
                continue
            if history is None:
                is_conflict = file.is_in_git and (text is not None or name in self.declined(now))
            else:
                is_conflict = history.is_touched and file.text not in history.settled
            if is_conflict:
                names.append(name)
        return names


def _is_part_of_release(name: str) -> bool:
    """Whether a file is in a read-only copy, and is no key."""
    return name.startswith("site/") and not name.endswith(".key")


def _is_said_to_stay(name: str, command: Command) -> bool:
    """Whether the output names the file, or its directory within the mounted one."""
    return any(map(command.mentions, name.split("/")[1:] or [name]))


def _changes(
    before: Production, after: Production
) -> Iterator[tuple[str, str, str | None, str | None]]:
    for volume, new in after.volumes.items():
        old = before.volumes.get(volume, {})
        for name in sorted(old.keys() | new.keys()):
            if old.get(name) != new.get(name):
                yield volume, name, old.get(name), new.get(name)


def _check_ownership(name: str, old: str | None, new: str | None, history: _History | None) -> None:
    if old is not None and (history is None or old not in history.replaceable):
        what = "deleted" if new is None else "replaced"
        raise Broken(f"a file of the application is {what}", name)
    if old is None and history is not None:
        is_added_anew = history.is_withdrawn and new not in history.settled
        if not is_added_anew:
            raise Broken("a file that the application deleted is back", name)


def _check_arrival(name: str, text: str, command: Command, files: Files, *, is_first: bool) -> None:
    file = files.get(name)
    if file is None or file.text != text:
        raise Broken("a file gets a text that the deployment does not have", f"{name}: {text!r}")
    if file.is_shared or is_first or command.verb != "deploy" or not command.has_git:
        return
    if not _is_part_of_release(name) and not command.has_stopped_for(posixpath.basename(name)):
        raise Broken("a file that is in no commit arrives without a stop", name)
