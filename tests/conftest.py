"""Settings for all tests."""

import gc

import pytest

from common.host.memory_tuning import YOUNG_MAX, freeze_gc

# Show the values of a failed assertion also in the helper modules beside the tests.
pytest.register_assert_rewrite(
    "tests.compat", "tests.integration", "tests.kernel", "tests.sim", "tests.unit"
)


def pytest_configure() -> None:
    gc.set_threshold(YOUNG_MAX)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from searching modules and collected tests again and again."""
    freeze_gc()
