"""Finds out which code a shim runs."""

from pathlib import Path

from tests.support.fakes.fake_node import EngineNode


def code_of(node: EngineNode) -> str:
    """Return the path of the program that the shim's process has executed last."""
    return Path(f"/proc/{node.engine.shim_pid}/cmdline").read_text().split("\0")[3]
