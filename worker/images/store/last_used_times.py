"""Records when each image was last used on this node. A file keeps these times over restarts."""

import logging
import math
from collections.abc import Iterable
from pathlib import Path

import msgspec

from common.disk import atomic_files

_NOTED_S = 600.0  # write the file again when a last use has changed by this many seconds

log = logging.getLogger(__name__)


class LastUsedTimes:
    """The time of each image's last use, in seconds since 1970, by image id.

    If the file is lost, all images count as used now.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: dict[str, float] = {}
        self._written: dict[str, float] = {}

    def open(self) -> None:
        """Read the file with the images' last use. Call it in a thread: it blocks."""
        try:
            self._written = msgspec.json.decode(self._path.read_bytes(), type=dict[str, float])
        except FileNotFoundError:
            return
        except (OSError, ValueError) as error:  # a power failure may have left the file empty
            log.info("cannot read %s (%s): all images count as used now", self._path, error)
        self._known = {**self._written, **self._known}

    def touch(self, image_id: str, now: float) -> None:
        """Record that an image is used now, or will be soon."""
        self._known[image_id] = now

    def get(self, image_id: str) -> float:
        """Return the last use of an image. An unknown one has just arrived."""
        return self._known.get(image_id, math.inf)

    def update(self, images: Iterable[str], used: Iterable[str], now: float) -> dict[str, float]:
        """Return when each of `images` was last used, and forget all other images.

        The images in `used` are in use now. Unknown images count as used now, too. So do images
        whose last use is in the future. This happens when the clock is set back.
        """
        using = frozenset(used)
        self._known = {
            id: now if id in using else min(self._known.get(id, now), now) for id in images
        }
        return dict(self._known)

    def save(self) -> None:
        """Write the file if images were added or removed, or if a time has changed by 10 minutes.

        Raises OSError. Call it in a thread: it blocks.
        """
        known = dict(self._known)
        same = known.keys() == self._written.keys() and all(
            abs(at - self._written[id]) < _NOTED_S for id, at in known.items()
        )
        if not same:
            atomic_files.replace(self._path, msgspec.json.encode(known), sync=False)
            self._written = known
