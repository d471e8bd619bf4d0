"""Prints the list of losses, and asks for confirmation."""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from cli.client.errors import CliError
from cli.flags.yes import is_yes_given
from cli.output import format as fmt
from common.model.deployment import Loss

_LISTED_MAX = 10  # of the losses that have the same remedy
_ACCEPT = "--accept-losses"
_TITLE = "This needs confirmation:"


def losses_in(answer: Mapping[str, Any]) -> list[Loss]:
    """Return the losses in the answer to a dry run. Leaders before 0.6.0 send none."""
    return [
        Loss(
            kind=row["Kind"],
            subject=row["Subject"],
            text=row["Text"],
            keep=row["Keep"],
            otherwise=row.get("Otherwise", ""),
        )
        for row in answer.get("Losses") or ()
    ]


def acceptance(losses: Sequence[Loss]) -> dict[str, list[str]]:
    """Return the field with which a request accepts the leader's `losses`, if there are any."""
    return {"AcceptedLosses": [loss.id for loss in losses]} if losses else {}


def show_losses(losses: Sequence[Loss], *, keeps_env: bool = False) -> None:
    """Print all losses of a plan. `keeps_env`: it was made with --keep-env."""
    flags = _accepting_flags(keeps_env=keeps_env)
    if not _avoid(losses, flags):
        click.echo(_format(_TITLE, losses, most=len(losses)))
        click.echo(f"A terminal asks for it. Elsewhere, add: {flags}")


def confirm(
    losses: Sequence[Loss],
    doubts: Sequence[Loss] = (),
    *,
    is_accepted: bool,
    keeps_env: bool = False,
) -> Sequence[Loss]:
    """Return the accepted `losses`, or raise CliError. Only a terminal asks about `doubts`."""
    flags = _accepting_flags(keeps_env=keeps_env)
    if not is_accepted and _avoid(losses, flags):
        losses = ()
    is_accepted = is_accepted or is_yes_given()
    if has_terminal() and not is_accepted and (losses or doubts):
        click.echo(_format(_TITLE, [*losses, *doubts]), err=True)
        if not click.confirm("Go on?", err=True):
            raise CliError("the stack was not changed")
        return losses
    fmt.show_warnings({"Warnings": [doubt.text for doubt in doubts]})
    if not losses:
        return ()
    if not is_accepted:
        listed = _format(f"the stack was not changed. {_TITLE}", losses)
        raise CliError(f"{listed}\nTo go on anyway, add: {flags}")
    click.echo(_format("Accepted:", losses, with_remedies=False), err=True)
    return losses


def _accepting_flags(*, keeps_env: bool) -> str:
    """Accepting ends a remembered --keep-env, and would also cover unlisted variables."""
    return f"{_ACCEPT} --keep-env" if keeps_env else _ACCEPT


def _avoid(losses: Sequence[Loss], flags: str) -> bool:
    """If none of `losses` needs confirmation, print what happens instead, and return True.

    Beside one that does, all are listed, because --accept-losses accepts them all.
    """
    if not all(loss.otherwise for loss in losses):
        return False
    texts = [loss.otherwise.replace(_ACCEPT, flags) for loss in losses[:_LISTED_MAX]]
    if len(losses) > _LISTED_MAX:
        texts.append(f"the same holds for {len(losses) - _LISTED_MAX} more")
    fmt.show_warnings({"Warnings": texts})
    return True


def has_terminal() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def _format(
    title: str, losses: Sequence[Loss], *, most: int = _LISTED_MAX, with_remedies: bool = True
) -> str:
    by_remedy: dict[str, list[str]] = {}
    for loss in losses:
        by_remedy.setdefault(loss.keep, []).append(loss.text)
    lines = [title]
    for remedy, texts in by_remedy.items():
        lines += [f"  - {text}" for text in texts[:most]]
        if len(texts) > most:
            lines.append(f"  - and {len(texts) - most} more, which the plan lists")
        if remedy and with_remedies:
            lines.append(f"    {remedy}")
    return "\n".join(map(fmt.replace_control_chars, lines))
