"""Decides whether a volume may be created or used as a request asks."""

import logging
import re

from common.errors import Conflict, Invalid
from worker.volumes import local_driver_options
from worker.volumes.api_json import (
    LOCAL,
    Volume,
)
from worker.volumes.corrupt_metadata import MetadataLossKind, corruption_warning

_NAME = re.compile(r"^[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}\Z")
# Some drivers accept options in the name of a volume, so these names may have more characters.
_DRIVERS_NAME = re.compile(r"^(?!\.{1,2}\Z)[^/\x00-\x1f\x7f]+\Z")
_NAME_MAX = 255  # maximum length of a name in bytes, because it is the name of a directory

_log = logging.getLogger(__name__)


def check_new_volume(name: str, driver: str, given: dict[str, str]) -> None:
    """Check the name and options of a new volume. Raises Invalid, NotSupported."""
    if driver != LOCAL:
        if not _DRIVERS_NAME.match(name) or len(name.encode()) > _NAME_MAX:
            raise Invalid(f"volume name {name[:200]!r} has a /, or is too long: use another one")
        return
    local_driver_options.parse_mount_spec(given)
    if not _NAME.match(name):
        raise Invalid(
            f"volume name {name!r} includes invalid characters: only [a-zA-Z0-9_.-] are allowed"
        )


def check_usable(volume: Volume | None) -> None:
    """Raise Conflict if containers cannot use `volume`, because parts of its record are lost."""
    if volume is not None and not volume.is_usable:
        raise Conflict(corruption_warning(volume.name, volume.lost))


def reusable_record(volume: Volume | None, renew: bool, has_options: bool) -> Volume | None:
    """Return `volume` if it can be used with its present record; None if it needs a new record.

    For `renew`, see `VolumeService.create`. `has_options`: whether the request has options or a
    driver.

    Raises Conflict if the disk cannot read the record now, or if new options would hide the
    volume's files. Also raises Conflict if the volume's options are lost, and the request has
    neither options nor `renew`.
    """
    if volume is None or volume.lost is MetadataLossKind.NOTHING:
        return volume
    if volume.lost is MetadataLossKind.LABELS:
        if has_options:
            raise Conflict(
                f"volume {volume.name} has data of its own, which options or a driver would hide: "
                "use it without them, or another name"
            )
        return None if renew else volume
    if volume.lost is MetadataLossKind.UNREAD or not (renew or has_options):
        check_usable(volume)
    return None


def check_same_config(known: Volume, driver: str, given: dict[str, str], as_is: bool) -> None:
    """Raise Conflict if the volume has another driver, or, without `as_is`, other options."""
    name = known.name
    if known.driver != driver:
        raise Conflict(f"volume {name} exists with driver {known.driver}, not {driver}")
    if not given or given == known.options:
        return
    if not as_is:
        raise Conflict(
            f"volume {name} exists with other options: remove it, or leave the options out"
        )
    # Only the names, because the values may contain passwords.
    differing = sorted({key for key, _ in given.items() ^ known.options.items()})
    _log.warning(
        "volume %s exists with other options (%s), so the new ones are ignored",
        name,
        ", ".join(differing),
    )
