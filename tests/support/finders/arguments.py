"""Reads the arguments that finders share."""

import compileall
from pathlib import Path

from lab import release

FIRST_SIDECAR_SEED = 100_000  # from here on, the cases of the volume finder have sidecars
SEEDS_HELP = "a number of seeds, FIRST-LAST, or 3,7,20-29"


def parse_seeds(text: str) -> list[int]:
    """Return the seeds of a number of seeds, of FIRST-LAST, or of 3,7,20-29. Raises ValueError."""
    numbers: list[int] = []
    for part in text.split(","):
        first, _, last = part.rpartition("-")
        if first or "," in text:
            numbers += range(int(first or last), int(last) + 1)
        else:
            numbers += range(int(last))
    return numbers


def release_code(version: str, directory: Path) -> Path:
    """Return the code of a release or a commit. Raises LabError."""
    release.COMMITS.setdefault(version, version)
    code = release.extract(version, directory / "code")
    compileall.compile_dir(code, quiet=2)  # or each daemon might do it again
    return code
