"""Takes the place of a read-only overlay mount, which needs root. Layers must delete no files."""

import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path


def open_merged_copy(parent: Path, layers: Sequence[str], *, attributes: int) -> int:
    """Return the descriptor of a new directory with the files of `layers`, the top one first."""
    merged = tempfile.mkdtemp(prefix="overlay-", dir=parent)
    for layer in reversed(layers):
        shutil.copytree(layer, merged, symlinks=True, dirs_exist_ok=True)
    return os.open(merged, os.O_RDONLY | os.O_DIRECTORY)
