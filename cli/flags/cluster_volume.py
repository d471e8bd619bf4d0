"""Options of `shoal volume` for cluster volumes, and the table that lists these volumes."""

from typing import Any

import click

from cli.flags import flag_types
from cli.flags.option_groups import combine_options

AVAILABILITIES = ("active", "pause", "drain")
HEADINGS = ("NAME", "GROUP", "DRIVER", "AVAILABILITY", "STATUS")
# The options that only cluster volumes have. `build_spec` reads their values.
cluster_options = combine_options(
    click.option(
        "--type",
        "type_",
        type=click.Choice(("mount", "block")),
        help="Create a cluster volume: a file system (mount) or a block device (block).",
    ),
    click.option(
        "--scope",
        type=click.Choice(("single", "multi")),
        help=(
            "Let one node (single) or several nodes (multi) use the volume at the same time "
            "(default: single)."
        ),
    ),
    click.option(
        "--sharing",
        type=click.Choice(("none", "readonly", "onewriter", "all")),
        help=(
            "How several tasks may use the volume at the same time: not at all (none), all "
            "read, one writes, or all write (default: none)."
        ),
    ),
    click.option(
        "--group",
        help="Put the volume in a group; a service can then ask for any volume of the group.",
    ),
    click.option(
        "--availability",
        type=click.Choice(AVAILABILITIES),
        help=(
            "Allow the volume for all tasks (active), for no new ones (pause), or for none "
            "(drain). Default: active."
        ),
    ),
    click.option(
        "--required-bytes",
        type=flag_types.SIZE,
        metavar="SIZE",
        help="Smallest size of the volume, such as 10g.",
    ),
    click.option(
        "--limit-bytes",
        type=flag_types.SIZE,
        metavar="SIZE",
        help="Largest size of the volume, such as 20g.",
    ),
    click.option(
        "--secret",
        multiple=True,
        metavar="KEY=SECRET",
        help="Pass a secret of the cluster to the storage plugin, under the name KEY.",
    ),
    click.option(
        "--topology-required",
        multiple=True,
        metavar="K=V,…",
        help="Create the volume only where it can be reached from this place, such as zone=a.",
    ),
    click.option(
        "--topology-preferred",
        multiple=True,
        metavar="K=V,…",
        help="Create the volume at this place if possible, such as zone=a.",
    ),
)


def build_spec(given: dict[str, Any]) -> dict[str, Any] | None:
    """Return the ClusterVolumeSpec for the options of `cluster_options`.

    Returns None if none of these options was given.
    """
    if not any(given.values()):
        return None
    secrets = flag_types.parse_key_values(given["secret"], "--secret")
    kind = "BlockVolume" if given["type_"] == "block" else "MountVolume"
    return {
        "Group": given["group"] or "",
        "AccessMode": {
            "Scope": given["scope"] or "single",
            "Sharing": given["sharing"] or "none",
            kind: {},
        },
        "CapacityRange": {
            "RequiredBytes": given["required_bytes"] or 0,
            "LimitBytes": given["limit_bytes"] or 0,
        },
        "Secrets": [{"Key": key, "Secret": name} for key, name in secrets.items()],
        "AccessibilityRequirements": {
            "Requisite": _places(given["topology_required"], "--topology-required"),
            "Preferred": _places(given["topology_preferred"], "--topology-preferred"),
        },
        "Availability": given["availability"] or "active",
    }


def _places(values: tuple[str, ...], flag: str) -> list[dict[str, Any]]:
    return [
        {"Segments": flag_types.parse_key_values(tuple(text.split(",")), flag)} for text in values
    ]


def table_row(volume: dict[str, Any]) -> tuple[str, ...]:
    """Return a volume as a row of the table with HEADINGS."""
    found = volume["ClusterVolume"]
    spec = found["Spec"]
    return (
        volume["Name"],
        spec.get("Group", ""),
        volume["Driver"],
        spec["Availability"],
        _status(found),
    )


def _status(volume: dict[str, Any]) -> str:
    nodes = len(volume.get("PublishStatus") or ())
    status = "created" if volume.get("Info") else "pending creation"
    if nodes:
        status = f"in use ({nodes} {'node' if nodes == 1 else 'nodes'})"
    return f"{status}: {volume['Error']}" if volume.get("Error") else status
