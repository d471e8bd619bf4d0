"""Finds the `shoal` commands in the product's texts and remedies, and parses them."""

import ast
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import click

from cli.command_table import COMMANDS
from cli.flags.docker_compat import normalize_arguments
from cli.main import shoal
from tests.support.product_source import last_name

UNKNOWN = "§"  # stands for what is filled in at run time
_ANY_WORDS = "…"
_START = re.compile(r"(?<![\w./=@-])shoal (?!command\b)(?=[a-z-])")
_WITHOUT_PROGRAM = re.compile(rf"`((?:{'|'.join(COMMANDS)}) [a-z-][^`]*)`")
_MAY_BEGIN_COMMAND = re.compile(rf"""`({"|".join(COMMANDS)}|[{{"'])""")
_END = re.compile(
    r"[`\n;)<]|[,.:?](\s|$|[\"'])| [.(|>&#]| \d>|  | (or|and|on|there|first|with|needs) "
)
_PLACEHOLDER = re.compile(rf"{UNKNOWN}|[A-Z]{{2}}|\b[A-Z]\b|[$…]")
_WITHOUT_TEXT = (ast.Name, ast.expr_context, ast.Import, ast.ImportFrom)


class Advised(NamedTuple):
    line: int
    words: tuple[str, ...]
    is_whole: bool  # False: a sentence only names the command, so arguments may be left out


def in_python(source: str) -> Iterator[Advised]:
    has_remedies = "common.model.remedy" in source or "diagnosis.advice" in source
    if not (has_remedies or "shoal" in source or _MAY_BEGIN_COMMAND.search(source)):
        return  # parsing all files is slow
    tree = ast.parse(source)
    constants: dict[str, str] = {}
    for node in tree.body:
        if isinstance(node, ast.Assign):
            constants[last_name(node.targets[0])] = _text(node.value, constants)

    def visit(node: ast.AST) -> Iterator[Advised]:
        match node:
            case ast.Call(func=ast.Name(id="command" | "service_update_command" as name)) if (
                has_remedies
            ):
                words = tuple(_text(one, constants) for one in node.args)
                if name == "service_update_command":
                    words = "service", "update", *words[1:], "SERVICE"
                yield Advised(node.lineno, words, is_whole=True)
            case ast.Call(func=called) if (
                last_name(called) in ("for_file", "derive_key") and "FileCipher" in source
            ):
                return  # the purposes of keys begin with "shoal"
            case ast.Constant(value=str()) | ast.JoinedStr():
                yield from in_text(_text(node, constants), node.lineno)
        for child in ast.iter_child_nodes(node):
            if isinstance(child, _WITHOUT_TEXT):
                continue
            if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
                yield from visit(child)

    for node in tree.body[1:] if ast.get_docstring(tree) else tree.body:
        yield from visit(node)


def _text(node: ast.expr, constants: Mapping[str, str]) -> str:
    match node:
        case ast.Constant(value=value):
            return str(value)
        case ast.JoinedStr(values=parts):
            return "".join(_text(part, constants) for part in parts)
        case ast.FormattedValue(value=inner):
            return _text(inner, constants)
        case ast.Starred():
            return _ANY_WORDS
        case ast.Name(id=name):
            return constants.get(name, UNKNOWN)
    return UNKNOWN


def in_text(text: str, line: int) -> Iterator[Advised]:
    for found in _WITHOUT_PROGRAM.finditer(text):
        yield Advised(line, _split(found[1]), is_whole=False)
    for found in _START.finditer(text):
        before, rest = text[: found.start()], text[found.end() :]
        rest = re.sub(r"\$?\{[^{}]*\}|%s| $", lambda at: f" {UNKNOWN}"[at[0] != " " :], rest)
        if (quote := before[-1:]) in ("`", '"', "'"):
            yield Advised(line, _split(rest.partition(quote)[0]), is_whole=False)
        else:
            is_whole = before.rstrip().endswith((":", ";", "&&", "|"))
            yield Advised(line, _split(_END.split(rest)[0]), is_whole)


def _split(text: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(re.sub(r"[][]| [<>|].*", "", text)))
    except ValueError:  # the quote ends outside of the command
        return (*re.split("['\"]", text)[0].split(), UNKNOWN)


def check(advised: Advised) -> None:
    """Raise the usage error that the command would give. Nothing is run, and no file is read."""
    command: click.Command = shoal
    ctx, words = click.Context(shoal, **shoal.context_settings), list(advised.words)
    while True:
        try:
            values, words, _ = command.make_parser(ctx).parse_args(
                normalize_arguments(command, words)
            )
        except click.NoSuchOption as error:
            if UNKNOWN in error.option_name:
                return
            raise
        except (click.BadOptionUsage, click.BadArgumentUsage):  # a value is missing
            if not advised.is_whole:
                return
            raise
        if not isinstance(command, click.Group):
            break
        if not words or _PLACEHOLDER.search(words[0]):
            return
        if (found := command.get_command(ctx, words[0])) is None:
            raise click.UsageError(f"no command {words[0]}")
        command, words = found, words[1:]
        ctx = click.Context(command, parent=ctx, **command.context_settings)
    # What is filled in before the last argument may be options.
    if words and not {UNKNOWN, _ANY_WORDS} & {*advised.words[:-1], *words}:
        raise click.UsageError(f"extra arguments: {words}")
    for param in command.get_params(ctx):
        given = values.get(param.name or "")
        texts = given if isinstance(given, list | tuple) else [given]
        texts = [text for text in texts if isinstance(text, str)]
        is_open = not advised.is_whole or {_ANY_WORDS, "--help"} & {*advised.words}
        if param.required and not (texts or is_open):
            raise click.MissingParameter(ctx=ctx, param=param)
        for text in texts:
            if not (_PLACEHOLDER.search(text) or isinstance(param.type, click.File | click.Path)):
                param.type.convert(text, param, ctx)
