"""Finds code that matches the text of a message instead of its reason code. `make lint` runs it.

It reads only syntax, so it knows a message by its name, such as `status.err` or `str(error)`, and
by the variables that get it. A match of another program's text needs a comment above its statement:

    # matches text: ssh's
"""

import ast
import re
import sys
from collections.abc import Iterator

from tests.support.product_source import last_name, sources

DECODER = "common/legacy_messages.py"
EXEMPTION = "# matches text: "
_MESSAGE = re.compile(r"(\w*_)?(err|error|message|warning|note|reason|why|waits|waits_for)s?", re.I)
# Keys of the API's answers, and fields of our reports, that hold sentences
_TEXT_KEYS = {"Text", "Status", "Tried", "Remedy"}
_REPORTS = {"problem", "finding", "cause", "progress", "found", "failure", "advice", "loss"}
_SEPARATORS = {": ", "; "}  # between the parts of a sentence
_ERROR = re.compile(r"e|exc|\w*(err|error|failure|refusal|trouble)")
_OF_STRINGS = {
    "startswith", "endswith", "removeprefix", "removesuffix", "partition", "rpartition", "split",
    "rsplit", "find", "rfind", "index", "count",
}  # fmt: skip
_CUTS_WORDS = {"partition", "rpartition", "split", "rsplit"}
_OF_PATTERNS = {"match", "fullmatch", "search", "findall", "finditer"}
_KEEPS_TEXT = {"lower", "casefold", "strip", "replace", "splitlines", *_OF_STRINGS}


def find(source: str) -> list[int]:
    """Return the numbers of the lines that match a message without an exemption."""
    lines, found = source.split("\n"), set[int]()

    def visit(node: ast.AST, variables: dict[str, bool], start: int) -> None:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            mappings = (one.arg for one in node.args.args if "dict[" in ast.unparse(one))
            variables = variables | dict.fromkeys(mappings, False)
        if isinstance(node, ast.stmt):
            start = node.lineno
        for name, value in _bindings(node):
            if _is_message(value, variables):
                variables[last_name(name)] = True
        is_match = any(_is_message(one, variables) for one in _matched(node))
        if is_match and EXEMPTION not in lines[start - 2]:
            found.add(getattr(node, "lineno", start))
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.Name | ast.Constant | ast.expr_context):
                visit(child, variables, start)

    visit(ast.parse(source), {}, 0)
    return sorted(found)


def _bindings(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)):
            yield from zip(names, values, strict=False)
        case ast.Assign(targets=[name], value=value) | ast.NamedExpr(target=name, value=value):
            yield name, value
        case ast.For():
            yield node.target, node.iter
        case ast.GeneratorExp() | ast.ListComp() | ast.SetComp() | ast.DictComp():
            yield from ((loop.target, loop.iter) for loop in node.generators)


def _matched(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions that `node` compares with fixed words or a pattern."""
    match node:
        case ast.Compare(
            ops=[ast.In() | ast.NotIn()],
            comparators=[ast.Attribute(attr="err" | "message") as text],
        ):
            yield text
        case ast.Compare(ops=[ast.In() | ast.NotIn() | ast.Eq() | ast.NotEq(), *_]):
            sides = node.left, node.comparators[0]
            is_code = "reason" in last_name(sides[0]) and last_name(sides[1]).isupper()
            if not is_code:  # such as `status.reason in DEPENDENCIES`
                yield from (one for one, other in (sides, sides[::-1]) if _has_words(other))
        case ast.Call(func=ast.Attribute(attr=method, value=text), args=[first, *_]):
            if method in _OF_PATTERNS:
                yield from node.args[:2]
            elif method in _OF_STRINGS and (_has_words(first) or _cuts_at_space(method, first)):
                yield text
        case ast.Match():
            parts = (part for case in node.cases for part in ast.walk(case.pattern))
            if any(isinstance(part, ast.Constant) and _has_words(part) for part in parts):
                yield node.subject


def _cuts_at_space(method: str, separator: ast.expr) -> bool:
    return method in _CUTS_WORDS and isinstance(separator, ast.Constant) and separator.value == " "


def _has_words(node: ast.expr) -> bool:
    match node:
        case ast.Constant(value=str(text)):
            return text in _SEPARATORS or re.search("[a-z]{2}", text) is not None
        case ast.JoinedStr(values=parts) | ast.Tuple(elts=parts) | ast.Set(elts=parts):
            return any(map(_has_words, parts))
        case ast.Attribute(value=owner) if last_name(owner)[:1].isupper():
            return False  # a member of an enum
    return last_name(node).isupper()


def _is_message(node: ast.expr, variables: dict[str, bool]) -> bool:
    match node:
        case ast.Name(id=name) if name in variables:
            return variables[name]
        case ast.Call(func=ast.Name(id="str" | "repr" | "describe_error"), args=[inner]):
            return bool(_ERROR.fullmatch(last_name(inner))) or _is_message(inner, variables)
        case (
            ast.Subscript(slice=ast.Constant(value=str(key)))
            | ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value=str(key)), *_])
        ):
            return key in _TEXT_KEYS or bool(_MESSAGE.fullmatch(key))
        case ast.Call(func=ast.Attribute(attr=method, value=inner)) if method in _KEEPS_TEXT:
            return _is_message(inner, variables)
        case ast.Subscript(value=inner) | ast.NamedExpr(value=inner):
            return _is_message(inner, variables)
        case ast.BoolOp(values=values):
            return any(_is_message(value, variables) for value in values)
        case ast.Attribute(attr="text" | "tried" | "remedy", value=ast.Name(id=name)):
            return name in _REPORTS
    return last_name(node).islower() and bool(_MESSAGE.fullmatch(last_name(node)))


def main() -> None:
    places = [f"{path}:{n}" for path, text in sources() if path != DECODER for n in find(text)]
    if places:
        advice = (
            f"use a code of common/reason_codes.py, or write `{EXEMPTION}WHOSE` above the statement"
        )
        sys.exit("\n".join(f"{place}: matches a message; {advice}" for place in places))


if __name__ == "__main__":
    main()
