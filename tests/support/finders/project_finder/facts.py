"""What the judges get to see: production, and a command with its output."""

import dataclasses
import re

from tests.support.finders.project_finder.project import MOUNT_AT

ACCEPT = "--accept-losses"


class Broken(Exception):
    """A rule was broken. `kind` is the same for alike findings."""

    def __init__(self, kind: str, detail: str) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


@dataclasses.dataclass
class Production:
    """The stack, as its containers see it. The copies of ./site count as one volume."""

    volumes: dict[str, dict[str, str]] = dataclasses.field(default_factory=dict)  # also unused ones
    mounted: dict[str, str] = dataclasses.field(default_factory=dict)  # the volume of each mount
    images: dict[str, str] = dataclasses.field(default_factory=dict)  # by the service's first name
    env: dict[str, str] = dataclasses.field(default_factory=dict)  # of web, without empty values
    # The files of the last deployment, by volume and name, whether or not they have arrived
    sent: dict[tuple[str, str], str] = dataclasses.field(default_factory=dict)

    def volume_of(self, name: str) -> str:
        return self.mounted.get(mount_of(name), "")

    def text_of(self, name: str) -> str | None:
        return self.volumes.get(self.volume_of(name), {}).get(name)

    def files(self) -> dict[str, str]:
        """Return the files that some service sees."""
        volumes = (self.mounted[mount] for mount in MOUNT_AT.values() if mount in self.mounted)
        return {name: text for volume in volumes for name, text in self.volumes[volume].items()}


@dataclasses.dataclass
class Command:
    """A command that has gone through. `flags` were added after the output `refusals`."""

    verb: str
    who: str
    has_git: bool = False
    removed_in_git: frozenset[str] = frozenset()  # in the history of the checkout
    shell: dict[str, str] = dataclasses.field(default_factory=dict)
    flags: list[str] = dataclasses.field(default_factory=list)
    refusals: str = ""
    output: str = ""
    named_before: frozenset[str] = frozenset()  # ignored variables that need no second warning
    goes_back: bool = False  # it is a rollback, or has ended with one
    names_target: bool = False  # a rollback with --to
    sides: dict[str, str] = dataclasses.field(default_factory=dict)  # of --conflict, by file

    def accepts(self, subject: str) -> bool:
        """Whether the user has said yes, after being told about `subject`."""
        return ACCEPT in self.flags and names(self.refusals, subject)

    def has_stopped_for(self, subject: str) -> bool:
        return names(self.refusals, subject)

    def mentions(self, subject: str) -> bool:
        return names(self.refusals + self.output, subject)


def mount_of(name: str) -> str:
    return name.partition("/")[0]


def names(output: str, subject: str) -> bool:
    """Whether `output` has `subject`, or a list that is cut short, and so may stand for it."""
    return subject in output or re.search(r", …|and \d+ more", output) is not None
