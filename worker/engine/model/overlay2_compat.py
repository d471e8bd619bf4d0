"""Lets programs find a container's files where Docker's storage driver `overlay2` has them.

cAdvisor shows a running container only if it finds these files under the state directory:

image/overlay2/layerdb/mounts/ID/mount-id   the name of the container's directory in `overlay2`
overlay2/NAME/diff                          the files that the container wrote

`mounts` and `overlay2` are links to the directory with all containers, so nothing there has to be
removed with a container.
"""

import contextlib
from pathlib import Path

_PLACES = ("image/overlay2/layerdb/mounts", "overlay2")
_NAME, _CHANGES = FILES = (
    "mount-id",
    "diff",
)  # names of the two files in each container's directory


def create_overlay2_links(containers: Path) -> None:
    """Create the links that lead to the directory `containers`. Raises OSError."""
    for place in _PLACES:
        path = containers.parent / place
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            path.symlink_to("../" * place.count("/") + containers.name)


def add_overlay2_files(directory: Path) -> None:
    """Create `mount-id` and `diff` in a container's directory, if missing. Raises OSError."""
    name = directory / _NAME
    with contextlib.suppress(FileNotFoundError):
        if name.read_bytes() == directory.name.encode():
            return
    with contextlib.suppress(FileExistsError):
        (directory / _CHANGES).symlink_to("upper")
    name.write_text(directory.name)
