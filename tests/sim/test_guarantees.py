"""Plays the files in `guarantees/` before all judges of the cluster finder.

A file with a line `# Known fault: KIND` has to show that kind of finding, and no other one.
"""

import pytest

from tests.support.finders.cluster_finder import kept
from tests.support.finders.cluster_finder.judges import judge
from tests.support.finders.cluster_finder.timeline import timeline
from tests.support.scenarios.text_format import read


class KnownFault(Exception):
    """Any other failure is not expected."""


def case(path):
    reason = "; ".join(sorted(kept.known_faults(path)))
    known = pytest.mark.xfail(bool(reason), reason=reason, raises=KnownFault, strict=True)
    return pytest.param(path, id=path.stem, marks=known)


@pytest.mark.parametrize("path", [case(path) for path in kept.files()])
def test_the_guarantees_hold(path):
    verdict = judge(read(path))
    if verdict.history:
        print(*timeline(verdict.history), sep="\n")  # noqa: T201 - pytest shows it after a failure
    known = kept.known_faults(path)
    assert [finding for finding in verdict.findings if finding.kind not in known] == []
    if verdict.findings:
        assert {finding.kind for finding in verdict.findings} == known
        raise KnownFault(verdict.findings)
