"""Finds the one-line changes of a module, and builds them in behind a switch."""

import ast
import copy
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from tests.support.product_source import last_name

SWITCH_MODULE = "mutant_switch"

_OPERATOR_PAIRS = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.Add, ast.Sub),
]
_OTHER_OPERATOR = dict(_OPERATOR_PAIRS) | {second: first for first, second in _OPERATOR_PAIRS}
_OTHER_FUNCTION = {"all": "any", "any": "all", "min": "max", "max": "min"}
_LOGGERS = ("log", "_log", "_LOG")
_SEQUENCES = (ast.JoinedStr, ast.List, ast.ListComp, ast.Tuple)


@dataclass(frozen=True, order=True)
class Mutant:
    """Replaces an expression. As in `ast`, `start` and `end` count the bytes of the line."""

    path: str
    line: int
    start: int
    end: int
    wrong: str
    source_line: str

    @property
    def right(self) -> str:
        return self.source_line.encode()[self.start : self.end].decode()

    def line_with(self, expression: str) -> str:
        line = self.source_line.encode()
        return line[: self.start].decode() + expression + line[self.end :].decode()


def find_mutants(path: str, source: str, lines: Collection[int]) -> list[Mutant]:
    """Return the possible changes of those `lines` that are in a function."""
    texts = source.split("\n")
    found = {
        Mutant(path, old.lineno, old.col_offset, old.end_col_offset, new, texts[old.lineno - 1])
        for node in _nodes_in_functions(ast.parse(source))
        for old, new in _replacements(node)
        if old.lineno == old.end_lineno and old.lineno in lines
        # Without its assignment, the code would only crash.
        if not any(isinstance(part, ast.NamedExpr) for part in ast.walk(old))
    }
    return sorted(found)


def draw_sample(mutants: list[Mutant], count: int, seed: int) -> list[Mutant]:
    """Return one mutant each of `count` lines, or of all if there are fewer.

    Each line draws its lot by its own text, so a mend elsewhere does not replace the sample.
    """
    by_line = defaultdict(list)
    for mutant in sorted(mutants):
        by_line[mutant.path, mutant.line].append(mutant)
    seen = Counter[tuple[str, str]]()
    lots = []
    for (path, _), choices in by_line.items():
        text = choices[0].source_line.strip()
        seen[path, text] += 1
        rng = random.Random(f"{seed} {path} {seen[path, text]} {text}")
        lots.append((rng.random(), rng.choice(choices)))
    return sorted(mutant for _, mutant in sorted(lots)[:count])


def with_switches(source: str, mutants: Mapping[int, Mutant]) -> str:
    """Return `source` with all `mutants`, each of which acts only if its number is switched on."""
    lines = source.split("\n")
    for number, mutant in mutants.items():
        is_on = f"__import__({SWITCH_MODULE!r}).is_on({number})"
        both = f"(({mutant.wrong}) if {is_on} else ({mutant.right}))"
        lines[mutant.line - 1] = mutant.line_with(both)
    return "\n".join(lines)


def _nodes_in_functions(node: ast.AST, is_inside: bool = False) -> Iterator[ast.AST]:
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        for statement in node.body:
            yield from _nodes_in_functions(statement, is_inside=True)
    elif not _is_left_alone(node):
        if is_inside:
            yield node
        for child in ast.iter_child_nodes(node):
            yield from _nodes_in_functions(child, is_inside)


def _is_left_alone(node: ast.AST) -> bool:
    """Logs and assertions decide nothing, and a switch fits into no pattern or f-string."""
    match node:
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner))):
            return last_name(owner) in _LOGGERS
    return isinstance(node, ast.Assert | ast.JoinedStr | ast.pattern)


def _replacements(node: ast.AST) -> Iterator[tuple[ast.expr, str]]:
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) | ast.While(test=test):
            yield from _fixed_answers(test)
        case ast.comprehension(ifs=tests):
            for test in tests:
                yield from _fixed_answers(test)
        case ast.match_case(guard=ast.expr() as test):
            yield from _fixed_answers(test)
        case ast.BoolOp(op=operator, values=operands):
            for operand in operands:
                yield operand, str(isinstance(operator, ast.And))
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            yield node, f"bool({ast.unparse(operand)})"
        case ast.Compare(ops=[operator]):
            changed = copy.copy(node)
            changed.ops = [_OTHER_OPERATOR[type(operator)]()]
            yield node, ast.unparse(changed)
        case ast.BinOp(op=ast.Add() | ast.Sub() as operator) if not _joins_sequences(node):
            changed = ast.BinOp(node.left, _OTHER_OPERATOR[type(operator)](), node.right)
            yield node, ast.unparse(changed)
        case ast.Call(func=ast.Name(id=name)) if name in _OTHER_FUNCTION:
            yield node.func, _OTHER_FUNCTION[name]
        case ast.Constant(value=bool(value)):
            yield node, str(not value)
        case ast.Expr(value=ast.Call() | ast.Await() as call):
            yield call, "None"


def _fixed_answers(test: ast.expr) -> Iterator[tuple[ast.expr, str]]:
    if not isinstance(test, ast.BoolOp | ast.Constant):  # these have changes of their own
        yield test, "True"
        yield test, "False"


def _joins_sequences(node: ast.BinOp) -> bool:
    return any(
        isinstance(side, _SEQUENCES) or isinstance(getattr(side, "value", None), str | bytes)
        for side in (node.left, node.right)
    )
