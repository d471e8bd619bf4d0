"""Converts volumes to the JSON of Docker's API, and filters them. Does no I/O."""

import datetime as dt
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from common.docker.list_filters import check_filter_names, has_label, name_matches, parse_bool
from worker.volumes.corrupt_metadata import MetadataLossKind, corruption_warning

LOCAL = "local"  # name of the built-in driver; all other drivers are plugins
ANONYMOUS = "com.docker.volume.anonymous"
_WARNING = "Warning"

Filters = dict[str, list[str]]
VolumeJson = dict[str, Any]
Rows = list[VolumeJson]


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """The stored record of a volume."""

    name: str
    created_at: dt.datetime
    labels: dict[str, str] = msgspec.field(default_factory=dict)
    options: dict[str, str] = msgspec.field(default_factory=dict)
    driver: str = LOCAL
    lost: MetadataLossKind = MetadataLossKind.NOTHING

    @property
    def is_plain_directory(self) -> bool:
        """Whether the volume's files are in its own directory, so that nothing is mounted."""
        return self.driver == LOCAL and not self.options and self.is_usable

    @property
    def is_usable(self) -> bool:
        """Whether containers can use the volume.

        Containers cannot use it if important parts of its record are lost.
        """
        return self.lost in (MetadataLossKind.NOTHING, MetadataLossKind.LABELS)


class DriverVolumeInfo(msgspec.Struct, frozen=True, rename="pascal"):
    """A driver's description of a volume."""

    name: str
    mountpoint: str | None = None
    created_at: str | None = None
    status: dict[str, Any] | None = None


def volume_json(volume: Volume, place: str) -> VolumeJson:
    """Return `volume` as Docker's API shows it.

    `place` is the path of its files, even if they are not mounted now.
    """
    trouble = corruption_warning(volume.name, volume.lost)
    return {
        "Name": volume.name,
        "Driver": volume.driver,
        "Mountpoint": place,
        "CreatedAt": volume.created_at.isoformat(timespec="seconds").replace("+00:00", "Z"),
        "Labels": volume.labels or None,
        "Options": volume.options or None,
        "Scope": "local",
        **({"Status": {_WARNING: trouble}} if trouble else {}),
    }


def status_warnings(volumes: Iterable[VolumeJson]) -> tuple[str, ...]:
    """Return the warnings in the field `Status` of these volumes."""
    found = ((volume.get("Status") or {}).get(_WARNING) for volume in volumes)
    return tuple(text for text in found if text)


def driver_volume_json(
    known: Volume | None, driver: str, told: DriverVolumeInfo, scope: str
) -> VolumeJson:
    """Return a driver's volume as Docker's API shows it.

    `known` is this node's record of the volume, if there is one. The labels and options come from
    this record.
    """
    found: VolumeJson = (
        {"Labels": None, "Options": None} if known is None else volume_json(known, "")
    )
    found |= {"Name": told.name, "Driver": driver, "Mountpoint": told.mountpoint or ""}
    if told.created_at:
        found["CreatedAt"] = told.created_at
    if told.status:
        found["Status"] = told.status
    return found | {"Scope": scope}


def filter_volumes(
    volumes: Iterable[VolumeJson], filters: Filters, in_use: Callable[[str], object]
) -> Rows:
    """Return the volumes that match the filters name, label, driver and dangling, sorted by name.

    Raises Invalid.
    """
    check_filter_names(filters, ("name", "label", "driver", "dangling"))
    dangling = {parse_bool("dangling", value) for value in filters.get("dangling") or ()}
    found = (
        volume
        for volume in volumes
        if _passes(volume, filters) and (not dangling or (not in_use(volume["Name"])) in dangling)
    )
    return sorted(found, key=lambda volume: str(volume["Name"]))


def _passes(volume: VolumeJson, filters: Filters) -> bool:
    name, labels = volume["Name"], volume["Labels"] or {}
    if (values := filters.get("name")) and not any(name_matches(value, name) for value in values):
        return False
    if (drivers := filters.get("driver")) and volume["Driver"] not in drivers:
        return False
    return all(has_label(labels, value) for value in filters.get("label") or ())
