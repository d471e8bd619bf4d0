"""Under .ci/run, a test fails instead of being skipped because a program is missing.

Skips that depend on the kernel, the user or the version of a program remain skips.
"""

import os
import re

import pytest

_MISSING = re.compile(r"is missing|(is|are) not installed|could not import")


def is_ci() -> bool:
    return bool(os.environ.get("SHOAL_TEST_CI"))


def fail_if_program_is_missing(report: pytest.TestReport | pytest.CollectReport) -> None:
    if not (is_ci() and report.skipped and isinstance(report.longrepr, tuple)):
        return
    _, _, reason = report.longrepr
    if _MISSING.search(reason):
        report.outcome = "failed"
        report.longrepr = f"CI must have each program; see tests/support/install/. {reason}"
