"""Tests that `make compare` hides only the differences that the manual lists."""

import pytest

from tests.support.finders.compare.differences import INTENDED, differences
from tests.support.paths import ROOT

_MANUAL = ROOT / "docs/compatibility.md"


def test_the_manual_lists_each_intended_difference() -> None:
    text = _MANUAL.read_text()
    assert [one.subject for one in INTENDED if f"\n| {one.subject} |" not in text] == []


@pytest.mark.parametrize(
    ("text", "name", "docker", "shoal"),
    [
        ("COPY --exclude=/f d /a", "/a/f", "755 0:0 b'df'", "644 0:0 b'df'"),
        ("COPY --exclude=s d/s/b.txt /a/", "/a/b.txt", "444 0:0 b'b'", None),
        ("RUN ln -s a /k\nADD t.tar /", "/s/t", "640 11:12 b't'", "640 0:0 b't'"),
        ("ADD t.tar /\nWORKDIR /s/w", "/s/w", "755 0:0 directory", "2755 0:0 directory"),
        ("COPY f /y", "error", None, "more than one source file"),
        ("docker create -v /m", "error", "network with name n1 already exists", "n1 is taken"),
    ],
)
def test_a_fault_beside_an_intended_difference_is_reported(
    text: str, name: str, docker: str | None, shoal: str | None
) -> None:
    answers = [{"1": {name: value} if value else {}} for value in (docker, shoal)]
    assert len(differences(text, *answers)) == 1
