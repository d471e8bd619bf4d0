"""Runs commands that overlap, as from several terminals.

They share this process's directory, arguments and streams. But a command's thread and the event
loop take turns, so each command puts its own in place for its turn.
"""

import os
import pdb  # click's isolation replaces its constructor
import shlex
import sys
from functools import partial
from typing import Any

from click import _compat, formatting, termui, utils

from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.command import Command, Result, Work

# What `Command.run` and click's `CliRunner.isolation` replace.
_SHARED_ATTRIBUTES = (
    *((sys, name) for name in ("argv", "stdin", "stdout", "stderr")),
    *((termui, name) for name in ("visible_prompt_func", "hidden_prompt_func", "_getchar")),
    (utils, "should_strip_ansi"),
    (_compat, "should_strip_ansi"),
    (formatting, "FORCED_WIDTH"),
    (pdb.Pdb, "__init__"),
)


class _ProcessState:
    def __init__(self) -> None:
        self._directory = os.getcwd()
        self._values = [getattr(owner, name) for owner, name in _SHARED_ATTRIBUTES]

    def restore(self) -> None:
        os.chdir(self._directory)
        for (owner, name), value in zip(_SHARED_ATTRIBUTES, self._values, strict=True):
            setattr(owner, name, value)


class Terminal(Command):
    """One run of `shoal`, beside any others."""

    def __init__(self, cluster: SimulatedCluster, caller: Any) -> None:
        super().__init__(partial(cluster.connect_to_api, caller=caller))
        self._cluster = cluster
        self._outside = _ProcessState()

    async def type(self, line: str, machine_name: str) -> Result:
        """Run `shoal LINE` against the machine. A cancellation acts as Ctrl-C."""
        self._cluster.command = self
        words = ["-H", f"unix:///{machine_name}", *shlex.split(line)]
        try:
            return await self.run(words, self._cluster.project, {}, "")
        finally:
            self._cluster.command = None

    def on_loop(self, work: Work) -> Any:
        async def let_others_run() -> Any:
            inside = _ProcessState()
            self._outside.restore()
            self._cluster.command = None
            try:
                return await work()
            finally:
                inside.restore()
                self._cluster.command = self

        return super().on_loop(let_others_run)
