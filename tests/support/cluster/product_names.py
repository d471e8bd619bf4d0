"""Replaces an object in each module of the product that has imported it."""

import collections
import functools
import gc
import importlib
from types import ModuleType

import pytest

from tests.support.paths import ROOT

_PACKAGES = ("cli", "common", "manager", "node", "worker")
# These run in other processes, or need what is not simulated. They would only take time to import.
_LEFT_OUT = (
    "cli.console",
    "cli.host_check",
    "cli.migrate",
    "manager.acme.acme_session",
    "node.buildkit",
    "worker.runtime.foreign",
    "worker.runtime.init",
    "worker.runtime.shim.",
)


def replace_everywhere(
    patch: pytest.MonkeyPatch, original: object, stand_in: object, *, but: tuple[str, ...] = ()
) -> None:
    """`but` has the beginnings of the names of modules that keep `original`."""
    places = _places()[id(original)]
    assert places, f"no module of the product has {original}"
    for module, name in places:
        if not module.__name__.startswith(but):
            patch.setattr(module, name, stand_in)


@functools.cache
def _places() -> dict[int, list[tuple[ModuleType, str]]]:
    """Import all modules now: one that is imported in a simulation would keep its stand-ins."""
    places = collections.defaultdict(list)
    for package in _PACKAGES:
        for path in sorted((ROOT / package).rglob("[a-z]*.py")):
            module_name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            if not module_name.startswith(_LEFT_OUT):
                module = importlib.import_module(module_name)
                for name, value in vars(module).items():
                    places[id(value)].append((module, name))
    gc.collect()
    gc.freeze()  # or each full collection reads these modules again
    return places
