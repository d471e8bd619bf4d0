"""Shows the changes of a service's spec, with their times and reasons, for `service history`."""

from typing import Any

from cli.client.client import Client
from cli.output import format as fmt
from common.compose.spec_diff import changed_fields

LISTED_NAMES_MAX = 4


def show_history(client: Client, ref: str, *, quiet: bool, output: str) -> None:
    """List the revisions of a service, newest first."""
    found = client.get(f"/services/{ref}/history")
    headings = ("REVISION", "CREATED", "BY", "CAUSE", "IMAGE", "CHANGED")
    before = [item["Spec"] for item in found[1:]]
    rows = [
        (
            item["Revision"],
            f"{fmt.time_since(item['CreatedAt'])} ago",
            item.get("By", ""),
            item["Cause"],
            item["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Image", ""),
            _summary(before[place], item["Spec"]) if place < len(before) else "",
        )
        for place, item in enumerate(found)
    ]
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, below=("CHANGED",))


def _summary(old: dict[str, Any], new: dict[str, Any]) -> str:
    return fmt.truncated_list(list(dict.fromkeys(changed_fields(old, new))), LISTED_NAMES_MAX)
