"""Tests which unused images are removed, and when."""

import pytest

from common.config import ImageCleanupConfig
from common.disk.disk_space import GIB, DiskSpace
from worker.images.gc_policy import HOUR_S, UnusedImage, bytes_to_free, images_to_remove

NOW = 1_000 * HOUR_S
SIZES = {"base": 100, "a": 10, "b": 20, "c": 30}
RULES = ImageCleanupConfig()


def unused(id: str, hours: float, *layers: str) -> UnusedImage:
    return UnusedImage(id, NOW - hours * HOUR_S, frozenset(layers))


def test_cleanup_starts_at_disk_percent_and_ends_at_until_percent() -> None:
    total = 100 * GIB
    assert bytes_to_free(DiskSpace(total, 16 * GIB), RULES) == 0  # 84 % of the disk are in use
    assert bytes_to_free(DiskSpace(total, 15 * GIB), RULES) == 5 * GIB
    assert bytes_to_free(DiskSpace(total, 1 * GIB), RULES) == 19 * GIB
    assert (
        bytes_to_free(DiskSpace(total, 0), ImageCleanupConfig(disk_percent=100, until_percent=50))
        == 0
    )


def test_the_longest_unused_images_are_removed_until_enough_is_free() -> None:
    images = [unused("new", 2, "c"), unused("old", 9, "a"), unused("older", 10, "b")]
    assert images_to_remove(images, set(), SIZES, 0, RULES, NOW) == []
    assert images_to_remove(images, set(), SIZES, 20, RULES, NOW) == ["older"]
    assert images_to_remove(images, set(), SIZES, 21, RULES, NOW) == ["older", "old"]
    assert images_to_remove(images, set(), SIZES, 1000, RULES, NOW) == ["older", "old", "new"]


def test_images_used_in_the_last_hour_stay_even_on_a_full_disk() -> None:
    images = [unused("just", 0.9, "a"), unused("before", 1, "b")]
    assert images_to_remove(images, set(), SIZES, 1000, RULES, NOW) == ["before"]


def test_a_shared_layer_counts_as_freed_with_its_last_image() -> None:
    images = [unused("one", 9, "base", "a"), unused("two", 8, "base", "b"), unused("three", 7, "c")]
    # removing `one` frees 10 bytes, and removing `two` 120 more
    assert images_to_remove(images, set(), SIZES, 11, RULES, NOW) == ["one", "two"]
    assert images_to_remove(images, {"base"}, SIZES, 31, RULES, NOW) == ["one", "two", "three"]


def test_an_image_that_would_free_no_space_stays() -> None:
    images = [unused("shared", 9, "base"), unused("own", 8, "base", "a")]
    assert images_to_remove(images, {"base"}, SIZES, 5, RULES, NOW) == ["own"]


def test_max_unused_h_removes_old_images_even_with_free_space() -> None:
    rules = ImageCleanupConfig(max_unused_h=24)
    images = [unused("month", 720, "base"), unused("day", 24, "a"), unused("hours", 23, "b")]
    assert images_to_remove(images, {"base"}, SIZES, 0, rules, NOW) == ["month", "day"]


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({"disk_percent": 101}, "use 1 to 100"),
        ({"disk_percent": 70}, "until_percent 80"),
        ({"min_unused_h": -1}, "use 0 or more"),
        ({"max_unused_h": 0.5}, "at least min_unused_h"),
    ],
)
def test_invalid_image_cleanup_settings_are_refused(values: dict[str, float], says: str) -> None:
    with pytest.raises(ValueError, match=says):
        ImageCleanupConfig(**values)


def test_inodes_count_as_disk_usage() -> None:
    assert bytes_to_free(DiskSpace(100 * GIB, 55 * GIB, 1000, 160), RULES) == 0
    assert bytes_to_free(DiskSpace(100 * GIB, 55 * GIB, 1000, 100), RULES) == 5 * GIB
    assert bytes_to_free(DiskSpace(100 * GIB, 1 * GIB, 1000, 100), RULES) == 19 * GIB
