"""Tests when a disk counts as nearly full, and the warning."""

from pathlib import Path

import pytest

from common.disk import disk_room
from common.disk.disk_room import GIB, Room

DIRECTORY = Path("/var/lib/shoal")


@pytest.mark.parametrize(
    ("room", "low"),
    [
        (Room(100 * GIB, 11 * GIB), False),
        (Room(100 * GIB, 9 * GIB), True),
        # on a large disk, a smaller share than a tenth may be free
        (Room(4000 * GIB, 21 * GIB), False),
        (Room(4000 * GIB, 19 * GIB), True),
        (Room(100 * GIB, 50 * GIB, files=1_000_000, free_files=60_000), False),
        (Room(100 * GIB, 50 * GIB, files=1_000_000, free_files=40_000), True),
        (Room(0, 0), False),  # a file system that does not report its size
    ],
)
def test_a_disk_with_little_free_space_counts_as_nearly_full(room: Room, low: bool) -> None:
    assert room.is_low is low


def test_the_disk_warning_names_large_directories_and_a_command() -> None:
    sizes = {"images": 3 * 10**9, "volumes": 12 * 10**9, "swarm": 10**6, "other": 10**12}
    text = disk_room.warning(DIRECTORY, Room(40 * 10**9, 10**9), sizes)
    assert text == (
        "the disk of /var/lib/shoal is nearly full: 1.0 GB are free; Shoal has there: volumes "
        "12.0 GB, images 3.0 GB; `shoal volume ls --filter dangling=true` on this node lists those "
        "that nobody uses"
    )
    full = disk_room.warning(DIRECTORY, Room(40 * 10**9, 10**10, 10**6, 7), {})
    assert full == (
        "the disk of /var/lib/shoal is nearly full: only 7 more files fit; other programs fill it: "
        "look with `du -xhd1 $(stat -c %m /var/lib/shoal) | sort -h`"
    )


@pytest.mark.parametrize(
    ("sizes", "end"),
    [
        ({"images": 4096}, "1.0 GB are free; other programs fill it: look with `du"),
        ({"swarm": 9 * 10**9}, "Shoal has there: the cluster's log 9.0 GB; look with `du"),
    ],
)
def test_the_disk_warning_names_no_command_that_frees_little(
    sizes: dict[str, int], end: str
) -> None:
    assert end in disk_room.warning(DIRECTORY, Room(40 * 10**9, 10**9), sizes)


def test_the_sizes_of_the_state_directories_are_measured(tmp_path: Path) -> None:
    (tmp_path / "images/layers").mkdir(parents=True)
    (tmp_path / "images/layers/a").write_bytes(b"x" * 8192)
    found = disk_room.sizes(tmp_path, tmp_path)
    assert found == {"images": 8192}
    assert disk_room.remedy(found) == ""
    assert disk_room.remedy({"images": 10**9}) == "shoal image prune --all"
