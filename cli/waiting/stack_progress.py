"""Waits until several services match their specs, and shows their progress."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.output.sanitize_terminal import print_unfiltered, replace_control_chars
from cli.waiting.service_progress import HINT, explain_interruption, stream_progress
from common.readiness_verdict import VerdictState

if TYPE_CHECKING:
    from cli.client.api_types import VerdictReport

_NAMES_MAX = 3  # maximum number of services that an error names


class ProgressLine(NamedTuple):
    """The line of a service. `over` says that there is nothing more to wait for."""

    text: str
    over: bool = False


class DeployTimeout(CliError):
    """Services are not ready within the time limit."""

    def __init__(self, timeout_s: float, left: list[str]) -> None:
        what = describe_pending(left)
        super().__init__(
            f"not done after {timeout_s:g} s: {what}; the deployment continues; to see what is in "
            "the way, run: shoal why"
        )


def describe_pending(left: list[str]) -> str:
    """Say what a deployment waits for. `left` describes the services that are not ready."""
    return fmt.truncated_list(left, _NAMES_MAX) if left else "its routes do not answer yet"


def wait_deployed(
    client: Client,
    services: Sequence[str],
    *,
    timeout_s: float,
    quiet: bool,
    rollback: bool = False,
) -> VerdictReport:
    """Return the leader's verdict on `services`.

    Raises DeployTimeout after `timeout_s` seconds, unless that is 0, or another CliError.
    """
    shown, start_s = ProgressDisplay(quiet=quiet), time.monotonic()
    with explain_interruption("services"):
        for report in stream_progress(client, services, rollback=rollback):
            if report.get("IsTroubled"):
                shown.show_ctrl_c_hint()
            found = {
                one["Name"]: ProgressLine(
                    fmt.replace_control_chars(one["Status"]), one["Verdict"] != VerdictState.WAITING
                )
                for one in report["Services"]
            }
            shown.show(found)
            if (
                report["Verdict"] == VerdictState.WAITING
                and 0 < timeout_s <= time.monotonic() - start_s
            ):
                left = [f"{name} ({one.text})" for name, one in found.items() if not one.over]
                raise DeployTimeout(timeout_s, left)
    return report


class ProgressDisplay:
    """Prints one line for each service.

    On a terminal, the lines are rewritten, and some are left out if there are too many. In a pipe,
    each change is a new line. With `hold`, the lines of a pipe wait for `print_held`.
    """

    def __init__(self, *, quiet: bool, hold: bool = False) -> None:
        self._quiet = quiet
        self._live = sys.stdout.isatty()
        self._has_hinted = False
        self._last: dict[str, str] = {}
        self._height = 0  # number of lines on the terminal that can be rewritten
        self._held: list[str] | None = [] if hold else None

    def print_held(self) -> None:
        """Print the lines that were held back, and hold none from now on."""
        for line in self._held or ():
            click.echo(line)
        self._held = None

    def _print(self, line: str, *, err: bool = False) -> None:
        if self._held is None or err:
            click.echo(line, err=err)
        else:
            self._held.append(line)

    def show_ctrl_c_hint(self) -> None:
        """Say once what Ctrl-C does."""
        if self._quiet or self._has_hinted:
            return
        self._has_hinted = True
        self.print_note(HINT.format("services"), err=True)

    def print_note(self, text: str, *, err: bool = False) -> None:
        """Print `text` above the services."""
        if self._height:
            print_unfiltered(f"\033[{self._height}A\r\033[J", nl=False)
            self._height, self._last = 0, {}
        self._print(text, err=err)

    def show(self, found: Mapping[str, ProgressLine]) -> None:
        texts = {name: one.text for name, one in found.items()}
        if self._quiet or texts == self._last:
            return
        changed = {name: text for name, text in texts.items() if self._last.get(name) != text}
        self._last = texts
        if not self._live:
            for name, text in changed.items():
                self._print(f"{name}: {text}")
            return
        width, height = shutil.get_terminal_size()
        # If there are more services than lines, leave out finished services first.
        order = sorted(texts, key=lambda name: not found[name].over)
        lines = [f"{name}: {texts[name]}"[: width - 1] for name in order][-(height - 2) :]
        up = f"\033[{self._height}A" if self._height else ""
        print_unfiltered(
            up + "".join(f"\r\033[K{replace_control_chars(line)}\n" for line in lines) + "\033[J",
            nl=False,
        )
        self._height = len(lines)
