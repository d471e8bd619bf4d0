"""A kept case of `make advice-finder`: the first advice works as printed."""

import pytest

from tests.support.finders.advice_finder.case import parse
from tests.support.finders.advice_finder.runs import play

pytestmark = [pytest.mark.root, pytest.mark.timeout(300), pytest.mark.usefixtures("lab_allowed")]


@pytest.mark.release_check
def test_the_rollback_of_a_bad_variable_works_for_the_owner_of_a_preview():
    [result] = play([parse("preview unattended late-variable")])
    assert not result.finding, result.course
    assert ("stack", "rollback", "pr-0") in result.ran, result.course
