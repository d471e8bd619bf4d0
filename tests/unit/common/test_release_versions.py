import re

import pytest

from common.release_commits import COMMITS
from common.release_versions import (
    FLOOR,
    engine_version,
    is_compatible,
    is_older,
    parse_release,
    release_in_engine_version,
)
from common.version import VERSION


@pytest.mark.parametrize(
    ("release", "than", "older"),
    [
        ("0.1.0", "0.2.0", True),
        ("0.9.1", "0.10.0", True),
        ("0.2.0", "0.2.0", False),
        ("0.2", "0.2.0", False),
        ("0.2.1", "0.2.0", False),
        ("1.0.0-rc1", "1.0.0", False),
        ("", "0.1.0", True),
    ],
)
def test_releases_are_compared_by_their_numbers(release: str, than: str, older: bool) -> None:
    assert is_older(release, than) is older


def test_a_text_without_numbers_is_the_oldest_release() -> None:
    assert parse_release("unknown") == (0, 0, 0)


def test_the_floor_is_a_finished_release() -> None:
    assert FLOOR in COMMITS


@pytest.mark.parametrize(
    ("release", "distance", "compatible"),
    [
        (FLOOR, -1, False),
        (FLOOR, 0, True),
        (VERSION, -1, True),
        (VERSION, 0, True),
        (VERSION, 1, True),
        (VERSION, 2, False),
    ],
)
def test_releases_from_the_floor_to_the_next_are_compatible(release, distance, compatible) -> None:
    major, minor, _ = parse_release(release)
    assert is_compatible(f"{major}.{minor + distance}.0") is compatible
    assert is_compatible(f"{major}.{minor + distance}.12") is compatible


def test_the_engine_version_passes_the_checks_of_docker_clients() -> None:
    told = engine_version("0.2.0")
    assert told == "28.5.0+shoal.0-2-0"
    # the version check in cAdvisor
    assert re.findall(r"(\d+)\.(\d+)\.(\d+)", told) == [("28", "5", "0")]
    assert [int(part) for part in told.split(".")[:2]] == [28, 5]  # the version check in CapRover
    assert told > "17.05"  # the version check in shepherd
    part = "[0-9A-Za-z-]+"
    # the format of versions at semver.org
    assert re.fullmatch(rf"\d+\.\d+\.\d+\+{part}(\.{part})*", told)


@pytest.mark.parametrize("release", ["0.2.0", "1.10.3", VERSION])
def test_the_release_can_be_read_from_the_engine_version(release: str) -> None:
    assert release_in_engine_version(engine_version(release)) == release
    assert release_in_engine_version(release) == release  # release 0.1.0 reports itself like this
