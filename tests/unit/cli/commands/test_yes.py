"""Checks that each command that can ask for confirmation has --yes, and that it answers."""

import ast
import functools
import inspect
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from cli.commands.cluster import node_add
from cli.deploy import consent
from cli.flags.yes import yes_option
from cli.main import shoal
from common.model.deployment import Loss
from tests.support.paths import ROOT

Name = tuple[str, str]  # a module, and a name at its top level
NEVER_ASK = {"stack plan"}  # it shares the code of `stack deploy`, and skips the question


@functools.cache
def read_module(module: str) -> tuple[dict[str, ast.AST], dict[str, Name]]:
    """Return the definitions of a module of the command line, and all that it imports."""
    path = ROOT / f"{module.replace('.', '/')}.py"
    if not module.startswith("cli.") or not path.exists():
        return {}, {}
    tree = ast.parse(path.read_text())
    defined = {n.name: n for n in tree.body if isinstance(n, ast.FunctionDef | ast.ClassDef)}
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom))
    return defined, {a.asname or a.name: (n.module, a.name) for n in imports for a in n.names}


@functools.cache
def read_definition(module: str, name: str) -> tuple[bool, set[Name]]:
    """Return whether a function or class asks a question itself, and all that it refers to."""
    defined, imported = read_module(module)
    asks, used = False, set()
    for node in ast.walk(defined[name]) if name in defined else ():
        match node:
            case ast.Attribute(ast.Name("click"), "confirm" | "confirmation_option"):
                asks = True
            case ast.Constant(str(text)):
                asks |= "[y/n]" in text.lower()
            case ast.Attribute(ast.Name(holder), attribute) if holder in imported:
                used.add((".".join(imported[holder]), attribute))
            case ast.Name(other):
                used.add(imported.get(other, (module, other)))
    return asks, used


def can_ask(command: click.Command) -> bool:
    function = inspect.unwrap(command.callback)
    reached = [(function.__module__, function.__qualname__.partition(".")[0])]
    seen = set(reached)
    for name in reached:
        asks, used = read_definition(*name)
        if asks:
            return True
        reached += used - seen
        seen |= used
    return False


def all_commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        if isinstance(command, click.Group):
            yield from all_commands(command, f"{path}{name} ")
        else:
            yield f"{path}{name}", command


def test_each_command_that_can_ask_has_yes():
    asking = {path: command for path, command in all_commands(shoal) if can_ask(command)}
    assert asking.keys() >= {"node add", "node recover", "stack env set", "volume prune"}
    assert "service ls" not in asking
    flags = {path: {o for p in one.params for o in p.opts} for path, one in asking.items()}
    assert {path for path in asking if not flags[path] >= {"-y", "--yes"}} == NEVER_ASK


def output_with_yes(ask) -> str:
    command = click.command()(yes_option()(lambda: click.echo(ask())))
    return CliRunner().invoke(command, ["--yes"], catch_exceptions=False).output


@pytest.mark.parametrize("has_terminal", [True, False])
def test_yes_accepts_the_losses_that_a_terminal_asks_about(monkeypatch, has_terminal):
    monkeypatch.setattr(consent, "has_terminal", lambda: has_terminal)
    loss = Loss(kind="file", subject="a", text="a is deleted", keep="")
    said = output_with_yes(lambda: len(consent.confirm([loss], is_accepted=False)))
    assert said == "Accepted:\n  - a is deleted\n1\n"


def test_yes_accepts_no_loss_that_is_avoided_without_a_question():
    loss = Loss(kind="file", subject="a", text="a is deleted", keep="", otherwise="a stays")
    said = output_with_yes(lambda: len(consent.confirm([loss], is_accepted=False)))
    assert said.endswith("a stays\n0\n")


def test_yes_shows_the_firewall_rules_that_it_allows():
    assert output_with_yes(lambda: node_add._confirm("Run ufw?")) == "Run ufw? yes\nTrue\n"
