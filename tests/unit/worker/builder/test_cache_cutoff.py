"""Tests which builds get a cutoff for the build cache, and how images pass it on."""

import datetime as dt
from unittest.mock import Mock

import pytest

from common.clock import SystemClock
from worker.builder.build_request import BuildRequest
from worker.builder.cache_cutoff import choose_cutoff, with_cutoff
from worker.builder.image_state import ImageState, format_timestamp
from worker.builder.step_cache import StepCache

NOW = dt.datetime(2027, 1, 2, tzinfo=dt.UTC)
EARLIER = format_timestamp(NOW - dt.timedelta(days=1))
PLAIN = ImageState(raw=b'{"os":"linux"}')
RENEWED = with_cutoff(PLAIN, EARLIER)


@pytest.mark.parametrize(
    ("service", "fresh", "sources", "cutoff"),
    [
        ("shop_web", True, [RENEWED], format_timestamp(NOW)),
        ("shop_web", False, [RENEWED], EARLIER),
        ("shop_web", False, [with_cutoff(PLAIN, "9999")], format_timestamp(NOW)),
        ("shop_web", False, [PLAIN], ""),
        ("shop_web", False, [], ""),
        ("shop_web", False, [ImageState(raw=b'{"shoal.cache-cutoff": 7}')], ""),
        ("", True, [], ""),
        ("", False, [RENEWED], ""),
    ],
)
def test_only_builds_of_a_service_set_and_inherit_a_cutoff(service, fresh, sources, cutoff):
    assert choose_cutoff(BuildRequest(service=service, fresh=fresh), sources, NOW) == cutoff


def test_an_image_without_a_cutoff_keeps_its_id():
    assert with_cutoff(PLAIN, "").id == PLAIN.id


def test_the_cutoff_of_a_base_image_is_not_passed_on():
    assert choose_cutoff(BuildRequest(service="shop_web"), [with_cutoff(RENEWED, "")], NOW) == ""


@pytest.mark.parametrize(("fixed_time", "cutoff"), [(None, EARLIER), (NOW, "")])
def test_a_reproducible_build_has_no_cutoff(fixed_time, cutoff):
    cache = StepCache(Mock(), SystemClock(), [], True, fixed_time, cutoff=EARLIER, used=set())
    assert cache.cutoff == cutoff
