"""Chooses among the copies that moves and restores have set aside on a node."""

import datetime as dt
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from common.errors import Conflict, Invalid, NotFound
from common.model.volume import original_volume_name
from common.protocol.local_volumes import LocalVolume

_NUMBER = re.compile(r"-\d+$")  # tells several copies of one kind apart


class RetainedCopies:
    """The volumes of the node `node`, seen as copies that services can go back to."""

    def __init__(self, node: str, volumes: Iterable[LocalVolume]) -> None:
        self._node = node
        self._volumes = {volume.name: volume for volume in volumes}

    def has_volume(self, name: str) -> bool:
        return name in self._volumes

    def intact_copies(self, volume: str) -> list[str]:
        """Return the complete copies of `volume`. Those of failed restores may lack files."""
        names = (name for name in sorted(self._volumes) if original_volume_name(name) == volume)
        return [name for name in names if not name.startswith(f"{volume}.restored-")]

    def check_unused(self, *names: str) -> None:
        """Raise Conflict if a standalone container has one of these volumes."""
        for name in filter(self.has_volume, names):
            for container in self._volumes[name].containers:
                raise Conflict(
                    f"container {container} on {self._node} has volume {name}; remove the "
                    "container first"
                )

    def choose_copies(
        self, volumes: Sequence[str], named: Collection[str]
    ) -> dict[str, str | None]:
        """Return the copy for each of `volumes`, which belong together.

        The user asks for the first volume, and has chosen the copies `named`. A volume may be its
        own copy; None means that the node has none. Raises Conflict, Invalid and NotFound.
        """
        chosen: dict[str, str | None] = {}
        for name in dict.fromkeys(named):
            volume = name if name in volumes else original_volume_name(name)
            if volume not in volumes or not self.has_volume(name):
                raise self._unknown(name, volume if volume in volumes else volumes[0])
            if volume in chosen:
                raise Invalid(f"{chosen[volume]} and {name} are both copies of {volume}; give one")
            chosen[volume] = name
        first = volumes[0]
        if first not in chosen:
            chosen[first] = (
                first if self.has_volume(first) else self._only(first, self.intact_copies(first))
            )
        for volume in volumes:
            if volume not in chosen:
                chosen[volume] = self._beside(first, chosen[first] or first, volume)
        return {volume: chosen[volume] for volume in volumes}

    def check_explicitly_chosen(self, chosen: Mapping[str, str], named: Collection[str]) -> None:
        """Raise Conflict if a copy that the user has not `named` would replace a volume's files.

        Volumes can be restored one by one, so equal endings do not prove the same moment.
        """
        for volume, copy in chosen.items():
            if self.has_volume(volume) and copy not in (volume, *named):
                raise self._several(volume, [copy], "to use")

    def _beside(self, first: str, copy: str, volume: str) -> str | None:
        """Return the copy of `volume` that was set aside together with `copy` of `first`."""
        suffix = copy.removeprefix(first)
        own, theirs = (self._of_kind(name, suffix) for name in (volume, first))
        if not own:
            if not self.has_volume(volume) and (others := self.intact_copies(volume)):
                raise self._several(volume, others, f"fit {copy}")
            return volume if self.has_volume(volume) else None
        # If the user has removed some of them, equal numbers no longer mean the same moment.
        if suffix in own and own == theirs:
            return volume + suffix
        raise self._several(volume, [volume + one for one in own], f"fit {copy}")

    def _of_kind(self, volume: str, suffix: str) -> list[str]:
        suffixes = (name.removeprefix(volume) for name in self.intact_copies(volume))
        return [one for one in suffixes if _NUMBER.sub("", one) == _NUMBER.sub("", suffix)]

    def _only(self, volume: str, copies: Sequence[str]) -> str | None:
        if len(copies) > 1:
            raise self._several(volume, copies, "to use")
        return next(iter(copies), None)

    def _several(self, volume: str, copies: Sequence[str], purpose: str) -> Conflict:
        present = (
            f"\n  --copy {volume}  (keeps its present files)" if self.has_volume(volume) else ""
        )
        return Conflict(
            f"it is not clear which files of volume {volume} {purpose}; "
            f"add one of these:{present}{self._listed(copies)}"
        )

    def _unknown(self, name: str, volume: str) -> NotFound:
        copies = self.intact_copies(volume)
        others = f"; it has these:{self._listed(copies)}" if copies else ", nor any other"
        return NotFound(f"node {self._node} has no copy {name} of volume {volume}{others}")

    def _listed(self, copies: Iterable[str]) -> str:
        return "".join(f"\n  --copy {name}{_facts(self._volumes[name])}" for name in copies)


def _facts(volume: LocalVolume) -> str:
    facts = [f"{volume.size:,} bytes"] if volume.size >= 0 else []
    if volume.changed_at:
        when = dt.datetime.fromtimestamp(volume.changed_at, dt.UTC)
        facts.append(f"last changed {when:%Y-%m-%d %H:%M:%S} UTC")
    return f"  ({', '.join(facts)})" if facts else ""
