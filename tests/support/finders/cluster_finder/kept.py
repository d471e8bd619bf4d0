"""Finds the scenarios that were kept as tests, and the known faults that they name."""

from pathlib import Path

from tests.support.paths import ROOT

DIRECTORY = ROOT / "tests/sim/guarantees"
KNOWN_FAULT = "# Known fault: "  # a kind of finding follows


def files() -> list[Path]:
    return sorted(DIRECTORY.glob("*.txt"))


def known_faults(path: Path) -> set[str]:
    lines = path.read_text(encoding="utf-8-sig").splitlines()
    return {
        line.removeprefix(KNOWN_FAULT).strip() for line in lines if line.startswith(KNOWN_FAULT)
    }


def known_kinds() -> set[str]:
    return {kind for path in files() for kind in known_faults(path)}
