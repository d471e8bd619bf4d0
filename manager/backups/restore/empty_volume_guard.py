"""Decides whether a volume that a restore has left empty may replace the present one.

A backup program that finds nothing to restore, or writes beside the volume, often ends with code 0.
"""

import contextlib
from collections.abc import Collection, Sequence
from typing import NamedTuple

from common.errors import ShoalError
from manager.volume_operations.node_volume_client import NodeVolumeClient


class VolumeSizes(NamedTuple):
    """The bytes in a volume's files. -1: unknown, as for very many files or a node that is down."""

    volume: str
    restored: int
    before: int


async def measure_sizes(
    disks: NodeVolumeClient, node_id: str, volume: str, restored: int
) -> VolumeSizes:
    """Return what decides whether `restored` bytes may replace the `volume` of a node."""
    before = None
    if restored == 0:
        with contextlib.suppress(ShoalError):  # the old node may be down
            before = await disks.inspect_volume(node_id, volume)
    return VolumeSizes(volume, restored, before.size if before else -1)


def unexpected_empty_volumes(found: Sequence[VolumeSizes], allowed: Collection[str]) -> list[str]:
    """Return the empty volumes that stop the restore, except those that the user has `allowed`.

    A volume is rightly empty if it was empty before, too, and another one has got data.
    """
    has_data = any(sizes.restored != 0 for sizes in found)
    return [
        sizes.volume
        for sizes in found
        if sizes.restored == 0
        and sizes.volume not in allowed
        and (sizes.before != 0 or not has_data)
    ]


def format_sizes(sizes: VolumeSizes) -> str:
    """Return what the restore has put into a volume, for the user."""
    amount = "" if sizes.restored < 0 else f": {sizes.restored:,} bytes"
    return f"restored {sizes.volume}{amount}"
