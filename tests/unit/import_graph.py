"""Reads the imports of the product's modules."""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT
from tests.support.product_source import PACKAGES

OURS = {*PACKAGES, "lab"}
# The fields of a statement that hold further statements
_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")


def sources(place: str) -> list[Path]:
    path = ROOT / place
    return [path] if path.is_file() else sorted(path.rglob("*.py"))


class Outline(NamedTuple):
    imports: list[ast.Import | ast.ImportFrom]
    function_lengths: list[tuple[str, int]]


@functools.cache
def outline(path: Path) -> Outline:
    """Parse a file once for all tests. Whole trees would take too much memory."""
    found = Outline([], [])
    nodes: list[ast.AST] = [ast.parse(path.read_text())]
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            found.imports.append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found.function_lengths.append((node.name, node.end_lineno - node.lineno + 1))
        for block in _BLOCKS:
            nodes += getattr(node, block, ())
    return found


def import_statements(path: Path) -> list[ast.Import | ast.ImportFrom]:
    return outline(path).imports


def imports(path: Path) -> Iterator[str]:
    for node in import_statements(path):
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom(module=str(module)):
                yield module
