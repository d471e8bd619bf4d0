"""Checks that the scripts of released versions stay as they were added."""

import hashlib
from pathlib import Path

from lab import release

HERE = Path(__file__).parent


def test_no_script_is_edited_deleted_or_unlisted() -> None:
    lines = (HERE / "SHA256SUMS").read_text().splitlines()
    listed = sorted(tuple(reversed(line.split())) for line in lines)
    found = sorted(
        (str(path.relative_to(HERE)), hashlib.sha256(path.read_bytes()).hexdigest())
        for path in HERE.rglob("*.sh")
    )
    assert found == listed, "mend the product instead of a script; see README.md"


def test_each_release_since_the_first_scripts_has_some() -> None:
    versions = list(release.COMMITS)
    directories = {path.parent.name for path in HERE.glob("*/*.sh")}
    assert directories == set(versions[versions.index("0.5.0") :])
