"""Decides how a volume can be used if its record cannot be read. Does no I/O."""

import enum

import msgspec


class MetadataLossKind(enum.StrEnum):
    """The part of a volume's record that is lost, because the record was corrupt."""

    NOTHING = ""
    LABELS = "labels"  # the volume's data exists, so containers can use it
    # The volume may have had options or a driver, and cannot be used without them.
    OPTIONS = "options"
    # Unknown, because the disk cannot read the record now.
    UNREAD = "unread"


class VolumeRemnants(msgspec.Struct, frozen=True, kw_only=True):
    """The files and mounts that exist for a volume without a readable record."""

    has_record: bool  # a corrupt record or its copy exists, perhaps renamed
    has_data: bool  # the directory `_data` itself contains files
    has_others: bool  # next to `_data`, there is a mark, or files that Shoal has not created
    has_mount: bool  # something is mounted in the volume's directory
    has_driver: bool  # the file with the id of a driver's mount exists
    is_used: bool  # a container uses the volume


def assess_damage(traces: VolumeRemnants) -> MetadataLossKind | None:
    """Return the lost part of the record; None if the volume can be removed.

    If none of the `traces` exists, the volume's creation did not finish, so it can be removed.
    """
    if not any(msgspec.structs.astuple(traces)):
        return None
    is_plain = traces.has_data and not traces.has_mount and not traces.has_driver
    return MetadataLossKind.LABELS if is_plain else MetadataLossKind.OPTIONS


def corruption_warning(name: str, lost: MetadataLossKind) -> str:
    """Return a warning about the volume `name` that says what to do; "" if nothing is lost."""
    match lost:
        case MetadataLossKind.LABELS:
            return (
                f"the record of volume {name} was damaged: its data is there, its labels are lost; "
                f"`shoal volume create --label NAME=VALUE {name}` sets them again and ends this "
                "warning"
            )
        case MetadataLossKind.OPTIONS:
            return (
                f"the record of volume {name} was damaged: its options and driver are lost; give "
                f"them again with `shoal volume create [--driver DRIVER] [-o NAME=VALUE] {name}`"
            )
        case MetadataLossKind.UNREAD:
            return (
                f"the record of volume {name} cannot be read from the disk now; the daemon's log "
                "says why; restart the daemon when the disk works again"
            )
    return ""
