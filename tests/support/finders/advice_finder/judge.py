"""The rules for what is left when the admin has ended. Does no I/O."""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

BEFORE_BACKUP, AFTER_BACKUP, AFTER_ADVICE = "early", "late", "last"  # names of uploads and rows
_LATER_WRITES = re.compile(r"without (the last .* of|later) writes|after these backups will be")


class Page(NamedTuple):
    """What the site shows."""

    web_release: int
    worker_release: int
    worked_at_s: int
    uploads: frozenset[str]
    rows: frozenset[str]

    @staticmethod
    def parse(text: str) -> "Page":
        web, uploads, rows, worker = (part.split()[1:] for part in text.split(";"))
        release, at_s = map(int, worker or (0, 0))
        return Page(int(web[0]), release, at_s, frozenset(uploads), frozenset(rows))


def judge_releases(page: Page, good_release: int) -> Iterator[str]:
    for service, release in (("web", page.web_release), ("worker", page.worker_release)):
        if release < good_release:
            yield f"{service} runs release {release}, although release {good_release} was good"


def judge_data(
    page: Page, stack: str, written: Sequence[str], followed: Sequence[str]
) -> Iterator[str]:
    """`followed` has the advice that the admin took, and what its commands have printed."""
    for volume, kept in ((f"{stack}_uploads", page.uploads), (f"{stack}_data", page.rows)):
        lost = set(written) - kept
        emptied = re.compile(rf"(start empty: |without the files of ).*\b{volume}\b")
        if any(emptied.search(text) for text in followed):
            continue
        if any(_LATER_WRITES.search(text) for text in followed):
            lost.discard(AFTER_BACKUP)
        if lost:
            yield f"{volume} has lost {' and '.join(sorted(lost))}, which no advice has named"
