"""Renders Go templates, as used for Docker's `--format` and in services. Does no I/O.

{{.Names}}  {{json .Labels}}  {{index .Config.Labels "tier"}}  {{.Name | upper}}
{{range .Mounts}}{{.Source}} {{end}}  {{range $k, $v := .Ports}}…{{end}}
{{if eq .State "running"}}up{{else}}down{{end}}  {{with .Health}}{{.Status}}{{end}}
"""

import itertools
import json
import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

_TOKEN = re.compile(
    r"""(?P<text>"(?:\\.|[^"\\])*+"|`[^`]*+`)|(?P<number>-?\d+(?:\.\d+)?)"""
    r"""|(?P<fields>(?<=\))(?:\.\w+)+)"""
    r"""|(?P<path>(?:\$\w*)?(?:\.\w+)+|\$\w*|\.)|(?P<word>\w+)|(?P<sign>:=|[|(),=])"""
)
_SPACES = re.compile(r"\s*")
_BLOCKS = ("if", "range", "with")
_WIDE = re.compile(r"%[-+ #0]*+(\d*+\.)?(\*|\d{4})")

# Errors that template functions raise for unsuitable arguments
_WRONG_VALUES = (
    TypeError, ValueError, LookupError, AttributeError, ArithmeticError, RecursionError,
)  # fmt: skip

ARGUMENTS_MAX = 100  # maximum number of arguments of a function, if there is a budget

Functions = Mapping[str, Callable[..., Any]]


class BadTemplate(Exception):
    """The template has an error, or exceeds the limits of `Template.render`."""


class TemplateFields(dict[str, Any]):
    """Values by name. A template that uses a missing name gets an error."""

    def __init__(self, values: Mapping[str, Any], path: str = "") -> None:
        """Store `values`. Error messages show `path`, such as `.Node`, before a field's name."""
        super().__init__(values)
        self._path = path

    def __missing__(self, name: str) -> Any:
        known = ", ".join(f"{self._path}.{each}" for each in self)
        raise BadTemplate(f"there is no field {self._path}.{name}; there are {known}")


class RenderBudget:
    """The work that some templates may do together, from parsing to their results.

    A step is a word that is read or evaluated. Characters count whenever they are read or made.
    """

    def __init__(
        self, steps: int, characters: int, of: str = "", outer: "RenderBudget | None" = None
    ) -> None:
        """`of` names the templates in errors. What is spent here is also taken from `outer`."""
        self._steps_max, self._characters_max = steps, characters
        self._of, self._outer = of, outer
        self.steps = self.characters = 0

    def spend(self, steps: int, characters: int = 0) -> None:
        """Raises BadTemplate if the budget is used up."""
        self.steps += steps
        self.characters += characters
        if self.steps > self._steps_max:
            raise BadTemplate(f"takes too many steps: more than {self._steps_max:,}{self._of}")
        if self.characters > self._characters_max:
            raise BadTemplate(f"handles more than {self._characters_max:,} characters{self._of}")
        if self._outer is not None:
            self._outer.spend(steps, characters)

    def spend_on_value(self, value: Any) -> None:
        """Pay for reading or making `value`. Maps and lists also take steps, for their items."""
        if isinstance(value, str):
            self.spend(0, len(value))
        else:
            self.spend(len(value) if isinstance(value, list | dict) else 0)
            size = len(format_go_value(value))
            self.spend(size // 4, size)


class Template:
    """A parsed template."""

    def __init__(
        self, text: str, functions: Functions | None = None, budget: RenderBudget | None = None
    ) -> None:
        """Parse a template that may use `functions`. Raises BadTemplate.

        A daemon must give a `budget` for a user's template. Parsing and rendering spend it.
        """
        self._functions = FUNCTIONS if functions is None else functions
        self._budget = budget
        try:
            self._nodes, _ = _parse(_split(text, self._functions, budget), ())
        except RecursionError as error:
            raise BadTemplate("blocks are nested too deep") from error

    def render(self, value: Any, size_max: float = float("inf")) -> str:
        """Return the text that the template gives for `value`.

        Raises BadTemplate if the template has an error, or exceeds a limit. `size_max` is the
        maximum number of characters in the result, and in each text that a function returns.
        """
        scope = _Scope(ChainMap({"$": value}), self._functions, self._budget, size_max)
        found, size = [], 0
        try:
            for text in _run(self._nodes, value, scope):
                size += len(text)
                _check_size(size, size_max)
                found.append(text)
            return "".join(found)
        except _WRONG_VALUES as error:
            raise BadTemplate(str(error)) from error


def _check_size(size: int, size_max: float) -> None:
    if size > size_max:
        raise BadTemplate(f"makes a text of more than {size_max:,.0f} characters")


class _Token(NamedTuple):
    kind: str
    text: str


class _Output(NamedTuple):
    tokens: list[_Token]


class _Block(NamedTuple):
    kind: str
    tokens: list[_Token]
    body: "list[_Node]"
    otherwise: "list[_Node]"


_Node = str | _Output | _Block


class _Scope(NamedTuple):
    """The names that an action can use, and the limits for the whole template."""

    variables: ChainMap[str, Any]  # variables of the innermost block come first
    functions: Functions
    budget: RenderBudget | None
    size_max: float  # maximum length of the result, and of each text that a function returns

    def inner(self, variables: Mapping[str, Any]) -> "_Scope":
        """Return the scope of an inner block, with additional variables."""
        return self._replace(variables=self.variables.new_child(dict(variables)))

    def assign(self, name: str, value: Any, is_new: bool) -> None:
        """Change a variable, which may belong to an outer block. With `is_new`, create it here."""
        owners = (each for each in self.variables.maps if name in each)
        owner = self.variables.maps[0] if is_new else next(owners, None)
        if owner is None:
            raise BadTemplate(f"variable {name} is not known")
        owner[name] = value


def _split(
    text: str, functions: Functions, budget: RenderBudget | None
) -> Iterator[str | list[_Token]]:
    """Yield the texts and the actions of a template, in their order."""
    place, trim = 0, False
    while (start := text.find("{{", place)) >= 0:
        before = text[place:start]
        before = before.lstrip() if trim else before
        start += 2
        trims = text.startswith("-", start) and text[start + 1 : start + 2].isspace()
        yield before.rstrip() if trims else before
        tokens, place, trim = _action(text, start + trims, functions, budget)
        if tokens is not None:
            yield tokens
    rest = text[place:]
    yield rest.lstrip() if trim else rest


def _action(
    text: str, place: int, functions: Functions, budget: RenderBudget | None
) -> tuple[list[_Token] | None, int, bool]:
    """Return the tokens of the action at `place`, and the position after the action.

    For a comment, the tokens are None. The third value is true if the white space after the action
    has to be removed.
    """
    tokens: list[_Token] | None = []
    start = place
    while True:
        if budget is not None:
            budget.spend(1)
        after = _SPACES.match(text, place)
        end = after.end() if after is not None else place
        if text.startswith("}}", end):
            return tokens, end + 2, False
        if end > place and text.startswith("-}}", end):
            return tokens, end + 3, True
        if text.startswith("/*", end) and not tokens:
            if (close := text.find("*/", end)) < 0:
                raise BadTemplate("a comment is not closed")
            tokens, place = None, close + 2
            continue
        match = _TOKEN.match(text, end) if tokens is not None else None
        if match is None or tokens is None:
            raise _not_understood(text, start, end)
        assert match.lastgroup is not None
        token = _Token(match.lastgroup, match[match.lastgroup])
        if token.kind == "word" and token.text not in (*functions, *_CONSTANTS, *_WORDS):
            known = ", ".join(functions)
            raise BadTemplate(f"function {token.text} is not known; there are {known}")
        tokens.append(token)
        place = match.end()


def _not_understood(text: str, start: int, place: int) -> BadTemplate:
    close = text.find("}}", place)
    if close < 0:
        return BadTemplate("a {{ is not closed")
    inner, rest = text[start:close][:80], text[place:close].strip()[:80]
    return BadTemplate(f"{{{{{inner}}}}}: {rest!r} is not understood")


def _parse(parts: Iterator[str | list[_Token]], ends: Sequence[str]) -> tuple[list[_Node], str]:
    """Return the nodes up to the end of the current block, and the word that ends the block.

    `ends` has the words that can end this block. At the end of the text, the word is "". For
    {{else if …}}, the word is "else if", and the last node is the inner `if`.
    """
    nodes: list[_Node] = []
    for part in parts:
        if isinstance(part, str):
            nodes.append(part)
            continue
        word = part[0].text if part and part[0].kind == "word" else ""
        if word in ("end", "else"):
            if word not in ends:
                raise BadTemplate(f"{{{{{word}}}}} closes nothing")
            # {{else if …}} is an inner `if` that ends together with the outer one
            if len(part) > 1:
                nodes.append(_block(part[1].text, part[2:], parts))
                return nodes, "else if"
            return nodes, word
        nodes.append(_block(word, part[1:], parts) if word in _BLOCKS else _Output(part))
    if ends:
        raise BadTemplate("an {{end}} is missing")
    return nodes, ""


def _block(kind: str, tokens: list[_Token], parts: Iterator[str | list[_Token]]) -> _Block:
    body, end = _parse(parts, ("else", "end"))
    if end == "else if":
        inner = body.pop()
        return _Block(kind, tokens, body, [inner])
    otherwise = _parse(parts, ("end",))[0] if end == "else" else []
    return _Block(kind, tokens, body, otherwise)


def _run(nodes: list[_Node], dot: Any, scope: _Scope) -> Iterator[str]:
    for node in nodes:
        if scope.budget is not None:
            words = [node] if isinstance(node, str) else [token.text for token in node.tokens]
            # Deep inside of blocks, each word takes longer.
            slowness = 1 + len(scope.variables.maps) // 8
            scope.budget.spend(len(words) * slowness, sum(map(len, words)))
        match node:
            case str():
                yield node
            case _Output(tokens):
                names, tokens, is_new = _declared(tokens)
                value = _Expression(tokens, dot, scope).value()
                if names:
                    scope.assign(names[0], value, is_new)
                else:
                    if scope.budget is not None:
                        scope.budget.spend_on_value(value)
                    yield format_go_value(value)
            case _Block():
                yield from _run_block(node, dot, scope)


def _run_block(block: _Block, dot: Any, scope: _Scope) -> Iterator[str]:
    names, tokens, _ = _declared(block.tokens)
    value = _Expression(tokens, dot, scope).value()
    if not value:
        yield from _run(block.otherwise, dot, scope.inner({}))
    elif block.kind != "range":
        inner = scope.inner({names[0]: value} if names else {})
        yield from _run(block.body, value if block.kind == "with" else dot, inner)
    else:
        if scope.budget is not None:
            scope.budget.spend(len(value))
        pairs = sorted(value.items()) if isinstance(value, dict) else enumerate(value)
        for key, item in pairs:
            own = dict(zip(names, (key, item) if len(names) > 1 else (item,), strict=False))
            yield from _run(block.body, item, scope.inner(own))


def _declared(tokens: list[_Token]) -> tuple[list[str], list[_Token], bool]:
    """Return the variables that an action such as `$i, $x := .Items` sets, and its expression.

    The third value says whether the variables are new.
    """
    for place, token in enumerate(tokens):
        if token.text in (":=", "=") and token.kind == "sign":
            names = [each.text for each in tokens[:place] if each.kind == "path"]
            return names, tokens[place + 1 :], token.text == ":="
    return [], tokens, False


class _Expression:
    """A pipeline of commands. Each command is a value, or a function with arguments."""

    def __init__(self, tokens: list[_Token], dot: Any, scope: _Scope) -> None:
        self._tokens = tokens
        self._dot = dot
        self._scope = scope
        self._place = 0

    def value(self) -> Any:
        found = self._pipeline()
        if self._place < len(self._tokens):
            raise BadTemplate(f"{self._tokens[self._place].text!r} is not expected there")
        return found

    def _pipeline(self) -> Any:
        found = self._command(())
        while self._next("|"):
            found = self._command((found,))
        return found

    def _command(self, piped: tuple[Any, ...]) -> Any:
        if self._place >= len(self._tokens):
            raise BadTemplate("a value is missing")
        first = self._tokens[self._place]
        if first.kind == "word" and first.text not in _CONSTANTS:
            self._place += 1
            function = self._scope.functions.get(first.text)
            if function is None:
                raise BadTemplate(f"{first.text} is not expected there")
            return self._call(first.text, function, (*self._arguments(first.text), *piped))
        found = self._operand()
        arguments = (*self._arguments(), *piped)
        if callable(found):
            return found(*arguments)
        if arguments:
            raise BadTemplate(f"{first.text} is not a function")
        return found

    def _call(self, name: str, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        budget, size_max = self._scope.budget, self._scope.size_max
        # The result's size is checked only after the call, so limit the arguments before it.
        if budget is not None and name not in _QUICK:
            if len(arguments) > ARGUMENTS_MAX:
                raise BadTemplate(f"{name} has more than {ARGUMENTS_MAX} arguments")
            for argument in arguments:
                budget.spend_on_value(argument)
            if name == "printf":
                budget.spend(arguments[0].count("%"))
        if growth := _GROWTH.get(function):
            _check_size(growth(*arguments), min(size_max, _GROWTH_MAX))
        result = function(*arguments)
        if isinstance(result, str):
            _check_size(len(result), size_max)
        if budget is not None and isinstance(result, str | list):
            budget.spend_on_value(result)
        return result

    def _arguments(self, function: str = "") -> list[Any]:
        found = []
        while self._place < len(self._tokens) and self._tokens[self._place].text not in ("|", ")"):
            found.append(self._operand())
            if function == ("or" if found[-1] else "and"):  # the result is known
                self._skip_arguments()
        return found

    def _skip_arguments(self) -> None:
        depth = 0
        while self._place < len(self._tokens):
            text = self._tokens[self._place].text
            if not depth and text in ("|", ")"):
                return
            depth += (text == "(") - (text == ")")
            self._place += 1
        if depth:
            raise BadTemplate("a ) is missing")

    def _operand(self) -> Any:
        token = self._tokens[self._place]
        self._place += 1
        match token.kind:
            case "text" if token.text[0] == "`":
                return token.text[1:-1]
            case "text" | "number":
                # Not strict, because `--format` has already replaced \t and \n.
                return json.loads(token.text, strict=False)
            case "path":
                return self._at(token.text)
            case "word" if token.text in _CONSTANTS:
                return _CONSTANTS[token.text]
        if token.text == "(":
            found = self._pipeline()
            if not self._next(")"):
                raise BadTemplate("a ) is missing")
            return self._fields(found, self._take_fields())
        raise BadTemplate(f"{token.text!r} is not expected there")

    def _take_fields(self) -> list[str]:
        """Take the names that follow a parenthesis, as in `(index .Networks "n").IPAddress`."""
        if self._place < len(self._tokens) and self._tokens[self._place].kind == "fields":
            self._place += 1
            return self._tokens[self._place - 1].text.split(".")
        return []

    def _next(self, sign: str) -> bool:
        if self._place < len(self._tokens) and self._tokens[self._place] == _Token("sign", sign):
            self._place += 1
            return True
        return False

    def _at(self, path: str) -> Any:
        start, *names = path.split(".")
        if start and start not in self._scope.variables:
            raise BadTemplate(f"variable {start} is not known")
        return self._fields(self._scope.variables[start] if start else self._dot, names)

    def _fields(self, found: Any, names: list[str]) -> Any:
        for name in filter(None, names):
            if isinstance(found, TemplateFields):
                found = found[name]
            elif isinstance(found, dict):
                found = found.get(name)
            elif found is not None:
                raise BadTemplate(f"there is no field .{name} in {format_go_value(found)[:40]!r}")
        return found


def format_go_value(value: Any) -> str:
    """Return a value as text, as Go prints it."""
    match value:
        case None:
            return "<no value>"
        case bool():
            return "true" if value else "false"
        case float():
            return _float(value)
        case dict():
            return (
                "map["
                + " ".join(f"{key}:{format_go_value(value[key])}" for key in sorted(value))
                + "]"
            )
        case list() | tuple():
            return "[" + " ".join(map(format_go_value, value)) + "]"
        case _:
            return str(value)


def _float(number: float) -> str:
    """Return a number as Go prints it: with an exponent from one million on, and below 0.0001."""
    text = repr(number).removesuffix(".0")
    if not 1e6 <= abs(number) < 1e16:  # Python uses an exponent only outside these limits
        return text
    digits = len(text.strip("-0").replace(".", ""))
    return f"{number:.{digits - 1}e}"


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        if value is None and isinstance(key, str):  # the API writes Go's nil map as null
            value = {}
        value = value.get(key, "") if isinstance(value, dict) else value[key]
    return value


def _slice(value: Any, first: int, end: int | None = None) -> Any:
    return value[first:end]


def join_strings(by: str, *texts: str) -> str:
    """The function `join` of services. That of `--format` takes a list."""
    return by.join(texts)


def _print(*values: Any) -> str:
    """Return the values as one text, with a space between two values that are not texts."""
    text = ""
    for place, value in enumerate(values):
        apart = place and not any(isinstance(each, str) for each in values[place - 1 : place + 1])
        text += " " * bool(apart) + format_go_value(value)
    return text


def _printf(text: str, *values: Any) -> str:
    if _WIDE.search(text):
        raise BadTemplate(f"printf {text[:80]!r}: a value can have at most 999 letters")
    verbs = [verb[0] for verb in _VERB.finditer(text) if verb[1] != "%"]
    words = [_for_verb(verb or "", value) for verb, value in itertools.zip_longest(verbs, values)]
    return _VERB.sub(_python_verb, text) % tuple(words[: len(values)])


def _python_verb(verb: re.Match[str]) -> str:
    if _ZEROS.fullmatch(verb[0]):
        return "%s"
    return f"{verb[0][:-1]}s" if verb[1] in "vqt" else verb[0]


def _for_verb(verb: str, value: Any) -> Any:
    """Return what Python's % needs to print `value` as Go does for a `verb` such as %02s."""
    is_number = type(value) in (int, float)
    if is_number and not verb.endswith("v"):
        return value
    if verb.endswith("q") and isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    if zeros := _ZEROS.fullmatch(verb):  # Python fills texts only with spaces
        text, width = format(format_go_value(value), zeros[2] or ""), int(zeros[1])
        return text.zfill(width) if is_number else text.rjust(width, "0")
    return format_go_value(value)


_ZEROS = re.compile(r"%0++(\d++)(\.\d+)?[sv]")
_VERB = re.compile(r"%[-+ #0]*+\d*+(?:\.\d+)?([a-zA-Z%])")


_GROWTH_MAX = 16 << 20
_QUICK = ("index", "len", "and", "or", "not")  # their time does not depend on their arguments
_WORDS = (*_BLOCKS, "else", "end")
_CONSTANTS = {"true": True, "false": False, "nil": None}
FUNCTIONS: dict[str, Callable[..., Any]] = {
    "json": lambda value: json.dumps(value, ensure_ascii=False, separators=(",", ":")),
    "join": lambda values, by: by.join(map(format_go_value, values or ())),
    "split": lambda text, by: text.split(by),
    "upper": lambda text: format_go_value(text).upper(),
    "lower": lambda text: format_go_value(text).lower(),
    "title": lambda text: re.sub(r"\b\w", lambda first: first[0].title(), format_go_value(text)),
    "pad": lambda text, before, after: (
        format_go_value(text) and " " * before + format_go_value(text) + " " * after
    ),
    "truncate": lambda text, most: format_go_value(text)[:most],
    "println": lambda *values: " ".join(map(format_go_value, values)) + "\n",
    "print": _print,
    "printf": _printf,
    "len": lambda value: len(value or ()),
    "index": _index,
    "slice": _slice,
    "eq": lambda first, *others: any(first == other for other in others),
    "ne": lambda first, second: first != second,
    "lt": lambda first, second: first < second,
    "le": lambda first, second: first <= second,
    "gt": lambda first, second: first > second,
    "ge": lambda first, second: first >= second,
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next((value for value in values if value), values[-1]),
    "not": lambda value: not value,
}
# How many characters these functions would add. It is checked before they take the memory.
_GROWTH: dict[Callable[..., Any], Callable[..., int]] = {
    FUNCTIONS["pad"]: lambda _, before, after: max(before, 0) + max(after, 0),
    FUNCTIONS["join"]: lambda values, by: len(by) * (len(values or ()) - 1),
    join_strings: lambda by, *texts: len(by) * (len(texts) - 1),
}
