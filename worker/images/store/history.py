"""Creates and reads the history in an image's configuration. Does no I/O."""

import json
from typing import Any

import msgspec

from common.errors import Invalid
from worker.images.store.manifest import MAX_LAYERS


class CommitInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The history entry of a new layer. `created` is an RFC 3339 time."""

    created: str
    created_by: str = ""
    author: str = ""
    comment: str = ""


def append_layer(base: bytes, settings: dict[str, Any], diff_id: str, note: CommitInfo) -> bytes:
    """Return the image configuration `base` with one more layer. Raises Invalid."""
    config = json.loads(base)
    layers = config["rootfs"].get("diff_ids") or []
    if len(layers) >= MAX_LAYERS:
        raise Invalid(
            f"the image has {len(layers)} layers already; at most {MAX_LAYERS} are possible"
        )
    # An image without a history gets one, so that each layer has an entry.
    history = config.get("history") or [{"created": config.get("created")} for _ in layers]
    told = {key: value for key, value in msgspec.to_builtins(note).items() if value}
    changed = {
        **config,
        "created": note.created,
        "config": settings,
        "history": [*history, told],
        "rootfs": {**config["rootfs"], "diff_ids": [*layers, diff_id]},
    }
    if note.author:
        changed["author"] = note.author
    # Remove fields of older Docker versions, because they describe the old image.
    for stale in ("container", "container_config", "id", "parent"):
        changed.pop(stale, None)
    return json.dumps(changed).encode()


def parse_history(config: bytes, sizes: list[int]) -> list[dict[str, Any]]:
    """Return the entries of an image's history, newest first, each with the size of its layer.

    `sizes` are the sizes of the layers, oldest first.
    """
    parsed, left = json.loads(config), list(sizes)
    rows = []
    for entry in parsed.get("history") or [{} for _ in sizes]:
        has_files = not entry.get("empty_layer") and bool(left)
        rows.append({**entry, "size": left.pop(0) if has_files else 0})
    return rows[::-1]
