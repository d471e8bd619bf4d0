"""The changes that give services other files, and their stored form.

They stop the tasks, unless plain files are restored (`is_online`), and go through these states:

  copying         new tasks wait while the files are copied or restored; it can still be given up
  placing         the files are complete, and get their name; the cluster finishes this in any case
  setting-aside   only for a move: the tasks run, and the old node still has to rename its copy

Each is stored as a `VolumeMove` in its services, which managers of earlier releases can finish.
"""

from typing import ClassVar

import msgspec

from common.model.service import CompanionVolume, VolumeMove, VolumeSwap

COPYING, PLACING, SETTING_ASIDE = "copying", "placing", "setting-aside"


class _Change(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    source: str  # id of the node that has the present files
    destination: str  # id of the node on which the services run afterwards
    state: str = COPYING
    error: str = ""  # why it does not continue
    is_online: bool = False


class Move(_Change, frozen=True, kw_only=True):
    """Copies volumes to another node. The user has named the first one."""

    noun: ClassVar[str] = "move"
    verb: ClassVar[str] = "moved"

    volumes: tuple[CompanionVolume, ...]
    # True: the volumes belong to one slot, and the service's other slots keep running
    is_of_one_slot: bool = False

    @property
    def volume_names(self) -> tuple[str, ...]:
        return tuple(volume.name for volume in self.volumes)

    @property
    def required_node_id(self) -> str:
        """Return the id of the node without which the change cannot begin."""
        return self.source

    def volumes_by_copy_id(self) -> dict[str, CompanionVolume]:
        """Return the volumes, by the ids with which the nodes tell their copies apart."""
        return {
            f"{self.id}{number if number > 1 else ''}": volume
            for number, volume in enumerate(self.volumes, 1)
        }

    def to_stored(self) -> VolumeMove:
        return VolumeMove(
            id=self.id,
            volume=self.volumes[0].name,
            source=self.source,
            destination=self.destination,
            old_name=self.volumes[0].old_name,
            state=self.state,
            error=self.error,
            more=self.volumes[1:],
            is_of_one_slot=self.is_of_one_slot,
        )


class Swap(_Change, frozen=True, kw_only=True):
    """Gives other volumes of the destination the names of the services' volumes."""

    swaps: tuple[VolumeSwap, ...]
    is_of_one_slot: bool = False

    @property
    def volume_names(self) -> tuple[str, ...]:
        return tuple(swap.name for swap in self.swaps)

    @property
    def effective_swaps(self) -> tuple[VolumeSwap, ...]:
        """Return the swaps without those of volumes that keep their files on the destination."""
        return tuple(s for s in self.swaps if s.new_name != placeholder_name(s.name, self.id))

    @property
    def required_node_id(self) -> str:
        """The present files are not needed, so their node may be down."""
        return self.destination

    def to_stored(self) -> VolumeMove:
        return VolumeMove(
            id=self.id,
            volume=self.swaps[0].name,
            source=self.source,
            destination=self.destination,
            old_name="",
            state=self.state,
            error=self.error,
            swaps=self.swaps,
            is_online=self.is_online,
            is_of_one_slot=self.is_of_one_slot,
        )


class Restore(Swap, frozen=True, kw_only=True):
    """Replaces volumes by new ones, which a job fills from a backup."""

    noun: ClassVar[str] = "restore"
    verb: ClassVar[str] = "restored"


class Revert(Swap, frozen=True, kw_only=True):
    """Replaces volumes by copies that an earlier change has left on the destination."""

    noun: ClassVar[str] = "return"
    verb: ClassVar[str] = "changed"


Change = Move | Restore | Revert


def from_stored(stored: VolumeMove) -> Change:
    """Return the change that this or an earlier release has stored.

    Up to release 0.3.0, `volume` and `old_name` of a restore were texts for messages.
    """
    change: Change
    id, source, destination = stored.id, stored.source, stored.destination
    if stored.swaps:
        first = stored.swaps[0]
        kind = Restore if first.new_name == staging_volume_name(first.name, id) else Revert
        change = kind(id=id, source=source, destination=destination, swaps=stored.swaps)
    else:
        volumes = (CompanionVolume(name=stored.volume, old_name=stored.old_name), *stored.more)
        change = Move(id=id, source=source, destination=destination, volumes=volumes)
    return msgspec.structs.replace(
        change,
        state=stored.state,
        error=stored.error,
        is_of_one_slot=stored.is_of_one_slot,
        is_online=stored.is_online,
    )


def placeholder_name(volume: str, change_id: str) -> str:
    """Return the `new_name` for a volume that keeps its files. Nodes skip such a swap."""
    return f"{volume[:200]}.none-{change_id}"


def staging_volume_name(volume: str, restore_id: str) -> str:
    """Return the name of the new volume while a restore fills it."""
    return f"{volume[:200]}.restored-{restore_id}"
