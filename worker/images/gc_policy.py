"""Decides which unused images a node can remove. Does no I/O.

Kubelet's image garbage collection uses similar rules. Removing begins when the disk use reaches a
limit, and ends at a lower limit. The longest unused images are removed first, and recently used
ones never. A setting can also remove all images that were unused for a given time.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Set

import msgspec

from common.config import ImageCleanupConfig
from common.disk.disk_space import DiskSpace

HOUR_S = 3600.0


class UnusedImage(msgspec.Struct, frozen=True):
    """An image that no container uses. `layers` are diff ids."""

    id: str
    since: float  # last use, in seconds since 1970
    layers: frozenset[str]


def bytes_to_free(room: DiskSpace, rules: ImageCleanupConfig) -> int:
    """Return how many bytes should be freed on a disk.

    The result is 0 while the use of both bytes and inodes is below `disk_percent`. If this setting
    is 100, the result is always 0.
    """
    if rules.disk_percent == 100:
        return 0
    found, files = 0, room.files - room.free_files
    if room.used_percent >= rules.disk_percent:
        found = room.total * (100 - rules.until_percent) // 100 - room.free
    if files > 0 and 100 * files >= room.files * rules.disk_percent:
        # The number of files in a layer is unknown, so they are assumed to be of average size.
        too_many = files - room.files * rules.until_percent // 100
        found = max(found, too_many * (room.total - room.free) // files)
    return max(found, 0)


def images_to_remove(
    unused: Iterable[UnusedImage],
    needed: Set[str],
    sizes: Mapping[str, int],
    excess: int,
    rules: ImageCleanupConfig,
    now: float,
) -> list[str]:
    """Return the ids of the images to remove, the longest unused first.

    Images are chosen until their removal would free `excess` bytes. Images that were unused for
    `max_unused_h` hours are always chosen, unless this setting is 0. Images that were used in the
    last `min_unused_h` hours are never chosen.

    `needed`: layers that are kept in any case, so their size does not count as freed. `sizes`: the
    size of each layer in bytes.
    """
    oldest_first = sorted(unused, key=lambda image: (image.since, image.id))
    users = Counter(layer for image in oldest_first for layer in image.layers)
    found, freed = [], 0
    for image in oldest_first:
        age_h = (now - image.since) / HOUR_S
        if age_h < rules.min_unused_h:
            break  # all further images were used more recently
        expired = 0 < rules.max_unused_h <= age_h
        if not expired and (freed >= excess or image.layers <= needed):
            continue
        found.append(image.id)
        users.subtract(image.layers)
        freed += sum(sizes.get(id, 0) for id in image.layers - needed if not users[id])
    return found
