"""Reads the table of lab cases that a quicker test replaces in CI.

As a plugin of pytest, it plants each replacement's bug, and expects the replacement to fail:

    pytest -p tests.support.moved_cases tests/sim/cluster/test_kept_files.py
"""

import importlib
import inspect
import tomllib
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from tests.support.paths import ROOT

REPLACEMENTS = ROOT / "tests/sim/cluster"


@dataclass(frozen=True)
class MovedCase:
    """A row of the table. Its file explains the fields."""

    lab: str
    replacement: str
    function: str
    right: str
    wrong: str

    @property
    def replacement_path(self) -> Path:
        directory = ROOT if self.replacement.startswith("tests/") else REPLACEMENTS
        return directory / self.replacement

    def find_function(self) -> FunctionType:
        module, _, names = self.function.partition(":")
        target = importlib.import_module(module)
        for name in names.split("."):
            target = getattr(target, name)
        return inspect.unwrap(getattr(target, "fget", target))

    def code_with_bug(self) -> CodeType:
        code = self.find_function().__code__
        source = inspect.getsource(code)
        assert source.count(self.right) == 1, f"{self.function} needs {self.right!r} exactly once"
        module = Path(code.co_filename).read_text()
        module = module.replace(source, source.replace(self.right, self.wrong))
        parts = _nested_code(compile(module, code.co_filename, "exec"))
        return next(part for part in parts if part.co_qualname == code.co_qualname)


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)


_TABLE = tomllib.loads((REPLACEMENTS / "moved_cases.toml").read_text())
MOVED_CASES = [MovedCase(**row) for row in _TABLE["case"]]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, None, None]:
    names = [Path(f"{item.path}::{name}") for name in (item.name, item.originalname)]
    case = next((case for case in MOVED_CASES if case.replacement_path in names), None)
    if case is None:
        pytest.skip("it replaces no lab case")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(case.find_function(), "__code__", case.code_with_bug())
        with pytest.raises(AssertionError) as failure:
            yield
    assert "Traceback" not in str(failure.value), "the bug has to decide wrongly, and not crash"
    item.add_report_section("call", "failure", str(failure.value))  # `-rP` shows it
