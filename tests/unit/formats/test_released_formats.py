"""Checks that this code and each release can read each other's stored data and messages."""

from pathlib import Path

import msgspec
import pytest

from lab.release import COMMITS
from tests.support.formats.format_list import FORMATS, RELEASES
from tests.support.formats.format_shapes import differences

ADVICE = """
Users have data of that release, and run it beside this code during an upgrade.
Keep what is there as it is. For something new, add a field with a default, a kind or a message.
tests/data/formats/README.md says more."""


# Corrected mistakes of a release. Only a container's start reads these fields, so they may change.
CORRECTED = {
    "0.1.0": {
        # With `noexec`, scripts in configs could not be executed.
        "containers/ID/config.json: written.mounts.14.options: was ['bind', 'ro', 'nosuid', "
        "'noexec', 'nodev'], is now ['bind', 'ro', 'nosuid', 'nodev']",
    }
}


@pytest.mark.parametrize("path", sorted(RELEASES.glob("*.json")), ids=lambda path: path.stem)
def test_formats_are_compatible_with_each_release(path: Path) -> None:
    found = differences(msgspec.json.decode(path.read_bytes()), FORMATS)
    found = [line for line in found if line not in CORRECTED.get(path.stem, ())]
    assert not found, "\n".join([f"Formats do not fit release {path.stem}:", *found, ADVICE])


def test_the_formats_of_every_release_are_locked() -> None:
    assert {path.stem for path in RELEASES.glob("*.json")} == set(COMMITS)
