"""The product's source, for the checks that read all of it."""

import ast
from collections.abc import Iterator

from tests.support.paths import ROOT

PACKAGES = ("cli", "common", "manager", "node", "worker")


def sources() -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each module."""
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            yield str(path.relative_to(ROOT)), path.read_text()


def last_name(node: ast.AST) -> str:
    """Return "b" for `b` and `a.b`, and "" for other expressions."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""
