"""Checks that each command that a message, a remedy, the help or the console advises parses."""

from collections.abc import Iterator

import click
import pytest

from tests.support.advised_commands import Advised, check, in_python, in_text
from tests.support.paths import ROOT
from tests.support.product_source import sources


def all_advised() -> Iterator[tuple[str, Advised]]:
    for name, source in sources():
        yield from ((name, one) for one in in_python(source))
    for path in (ROOT / "console/src").rglob("*.ts*"):
        lines = [] if ".test." in path.name else path.read_text().splitlines()
        for number, line in enumerate(lines, 1):
            yield from ((path.name, one) for one in in_text(line, number))


def test_every_advised_command_exists_and_parses():
    """If a sentence goes on after a command, put the command between backticks."""
    found, wrong = list(all_advised()), []
    for name, one in found:
        try:
            check(one)
        except click.UsageError as error:
            wrong.append(f"{name}:{one.line}: {' '.join(one.words)}: {error.format_message()}")
    assert len(found) > 500
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "code",
    [
        '"`shoal builder prune --all` removes them"',
        '"see `service lss`"',
        'f"run: shoal service logs --tial 5 {name}"',
        '"run: shoal stack rollback"',
        '"run: shoal node update --availability asleep NODE"',
        '"run: shoal node ls all"',
        'command("volume", "sethome", name)',
        'service_update_command(service, "--limit-memory", "much")',
    ],
)
def test_wrong_advice_is_found(code):
    [advised] = in_python(f"from common.model.remedy import command\ntext = {code}")
    with pytest.raises(click.UsageError):
        check(advised)
