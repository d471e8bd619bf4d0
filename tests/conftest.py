"""Keeps Python's garbage collector from searching modules and collected tests again and again."""

import gc

from common.host.malloc import YOUNG_MAX, freeze


def pytest_configure() -> None:
    gc.set_threshold(YOUNG_MAX)


def pytest_collection_finish() -> None:
    freeze()
