"""Settings for all tests."""

import gc
import os
from collections.abc import Generator
from pathlib import Path

import pytest

from common.host.memory_tuning import YOUNG_MAX, freeze_gc
from tests.support.ci_sample import THIRD, choose_third, mark_rest_of_matrices
from tests.support.file_times import TimeRecorder
from tests.support.missing_programs import fail_if_program_is_missing
from tests.support.missing_rights import require_containers

# Show the values of a failed assertion also in the helper modules beside the tests.
pytest.register_assert_rewrite(
    "tests.compat", "tests.integration", "tests.kernel", "tests.sim", "tests.unit"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="record the results of the scenarios again"
    )


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(YOUNG_MAX)
    os.environ[THIRD] = str(choose_third(config.rootpath))  # so that the workers of xdist agree
    log = os.environ.get("SHOAL_TEST_TIMES")
    # The workers of xdist send their reports to the main process.
    if log and not hasattr(config, "workerinput"):
        config.pluginmanager.register(TimeRecorder(Path(log)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, because nearly all that is created here stays."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    mark_rest_of_matrices(items, int(os.environ[THIRD]))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if "release_check" in terminalreporter.config.option.markexpr:
        terminalreporter.write_line(f"The third of the long matrices: {THIRD}={os.environ[THIRD]}")


def pytest_collection_finish() -> None:
    """Keep the garbage collector from searching modules and collected tests again and again."""
    freeze_gc()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("root"):
        require_containers()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    fail_if_program_is_missing(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    fail_if_program_is_missing(report)
    return report
