"""Fills in templates in a service's environment, hostname and mounts, as Swarm does. Does no I/O.

{{.Service.Name}}  {{.Task.Slot}}  {{.Node.Hostname}}  {{index .Service.Labels "tier"}}
{{if eq .Task.Slot "1"}}first{{else}}other{{end}}  {{join "-" .Service.Name .Task.Slot}}
{{"{{"}} stands for the two braces themselves.

Secrets and configs that are templates may also contain {{env "NAME"}}, {{secret "target"}} and
{{config "target"}}.
"""

import contextlib
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

import msgspec

from common.docker.go_template import (
    FUNCTIONS,
    BadTemplate,
    Functions,
    RenderBudget,
    Template,
    TemplateFields,
    join_strings,
)
from common.errors import Invalid
from common.model.node import NodeDescription
from common.model.task import Task

_GO = ("and", "eq", "ge", "gt", "index", "le", "len", "lt", "ne", "not", "or", "print", "printf")
_FUNCTIONS: Functions = {name: FUNCTIONS[name] for name in (*_GO, "println", "slice")} | {
    "join": join_strings
}
_CALLS = ("env", "secret", "config")
SIZE_MAX = 2 << 20  # maximum length of a result, about twice the maximum size of a config
_STEPS_A_TEMPLATE = 10  # what it costs to begin one
_NO_REASON = (
    "the reason is not shown, because it could reveal a secret; to see it, try the template as a "
    "config, with made-up values in place of secrets and variables"
)

_FIELDS = (
    ".Service.ID",
    ".Service.Name",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.OS",
    ".Node.Platform.Architecture",
)


class RenderLimit(NamedTuple):
    """How much work the templates of one thing may do together. A step takes some microseconds."""

    steps: int
    characters: int
    of: str


# The leader's loops fill in the source of a mount for each task, so it has to be quick.
SOURCE = RenderLimit(500, 64 << 10, " for the source of a mount")
SERVICE = RenderLimit(20_000, 4 << 20, " for all templates of the service")
FILES = RenderLimit(250_000, 32 << 20, " for all secrets and configs of a task")
STACK = RenderLimit(500_000, 64 << 20, " for all templates of the stack")
_budget: ContextVar[RenderBudget | None] = ContextVar("budget", default=None)


@contextlib.contextmanager
def shared_render_budget(limit: RenderLimit) -> Iterator[RenderBudget]:
    """Let all templates in this context share one budget. Outer budgets hold, too."""
    budget = RenderBudget(*limit, outer=_budget.get())
    token = _budget.set(budget)
    try:
        yield budget
    finally:
        _budget.reset(token)


def estimate_render_cost(*specs: object) -> int:
    """Estimate the work of checking or filling in `specs`, in the steps of `run_cpu_bound`."""
    data = msgspec.msgpack.encode(specs)
    if b"{{" not in data:
        return len(data) // 20
    return sys.maxsize if b"range" in data else len(data)  # a short loop can take long


class TemplateContext(msgspec.Struct, frozen=True):
    """The values that templates can use."""

    fields: Mapping[str, str]
    labels: Mapping[str, Mapping[str, str]]  # "Service" and "Node" -> their labels
    # The template functions "env", "secret" and "config" -> their results, by argument.
    calls: Mapping[str, Mapping[str, str]] = {}


def build_template_context(task: Task, node: NodeDescription) -> TemplateContext:
    """Return the values that the templates of `task` can use on `node`.

    If the service is global, the slot is the node's id.
    """
    values = (
        task.service_id,
        task.service_annotations.name,
        task.id,
        task.name,
        str(task.slot) if task.slot else task.node_id,
        task.node_id,
        node.hostname,
        node.platform.os,
        node.platform.architecture,
    )
    return TemplateContext(
        fields=dict(zip(_FIELDS, values, strict=True)),
        labels={
            "Service": task.service_annotations.labels,
            "Node": node.engine.labels,
        },
    )


def check(text: str, *, calls: bool = False, is_secret: bool = False) -> None:
    """Raise Invalid for a template that can never be filled in.

    Set `calls` if `text` is a secret or config, because these can also use the functions `_CALLS`.
    With `is_secret`, the error shows nothing of `text`.
    """
    if "{{" in text:
        if (begin := text.find("{{", text.rfind("}}") + 1)) >= 0:
            line = text.count("\n", 0, begin) + 1
            shown = f"in line {line}" if is_secret else repr(text[begin : begin + 80])
            raise Invalid(
                f'template {shown} has no end; for the braces themselves write {{{{"{{{{"}}}}'
            )
        given = dict.fromkeys(_CALLS if calls else (), _Any())
        # Only the check is strict, so that the tasks of stored services still start.
        strict = {name: _refusing_mixed_types(FUNCTIONS[name]) for name in ("eq", "ne")}
        known = TemplateContext(dict.fromkeys(_FIELDS, "1"), {}, given)
        _render(text, known, is_secret, {**_FUNCTIONS, **strict})


def _refusing_mixed_types(compare: Callable[..., bool]) -> Callable[..., bool]:
    """Return a comparison that fails, as in Go, for a text and a number or boolean."""

    def checked(*values: object) -> bool:
        types = set(map(type, values))
        if str in types and types & {int, float, bool}:
            raise BadTemplate(
                "incompatible types for comparison; "
                'put the value in quotes, as in eq .Task.Slot "1"'
            )
        return compare(*values)

    return checked


def check_labels(text: str, labels: Mapping[str, str]) -> None:
    """Raise Invalid if a template would print "<no value>" for a label that the service lacks."""
    missing = [name for name in re.findall(r"\.Service\.Labels\.(\w+)", text) if name not in labels]
    known = TemplateContext(dict.fromkeys(_FIELDS, "1"), {"Service": labels})
    if missing and "<no value>" in expand(text, known):
        raise Invalid(
            f"template {text[:80]!r} cannot be expanded: map has no entry for key "
            f'"{missing[0][:80]}"; give the service this label, or read it with `index`'
        )


def expand(text: str, context: TemplateContext, *, is_secret: bool = False) -> str:
    """Return `text` with its templates filled in. Raises Invalid, as `check` does."""
    if "{{" not in text:
        return text
    # Text after the last }} is not a template. Stored texts may have an unclosed {{ there.
    end = text.rfind("}}") + 2 if "}}" in text else 0
    if "{{" not in text[end:]:
        return _render(text, context, is_secret)
    return _render(text[:end], context, is_secret) + text[end:]


def expand_mount_source(text: str, context: TemplateContext) -> str:
    """Return the source of a mount with its templates filled in. Raises Invalid."""
    if "{{" not in text:
        return text
    with shared_render_budget(SOURCE):
        return expand(text, context)


class _Any(dict[str, str]):
    """A mapping that has a value for every name. It is used to check templates."""

    def __missing__(self, name: str) -> str:
        return ""


class _Missing(BadTemplate):
    """A template reads a secret or config that the task does not have."""

    def __init__(self, kind: str, name: str) -> None:
        super().__init__(f"the task has no {kind} {name}")
        self.name = name


def _render(
    text: str, context: TemplateContext, is_secret: bool, basic: Functions = _FUNCTIONS
) -> str:
    functions = dict(basic)
    kinds_read: set[str] = set()
    for kind, texts in context.calls.items():
        functions[kind] = _reader(kind, texts, kinds_read)
    try:
        budget = _budget.get() or RenderBudget(*FILES)
        budget.spend(_STEPS_A_TEMPLATE, len(text))
        return Template(text, functions, budget).render(_values(context), SIZE_MAX)
    except BadTemplate as error:
        # The reason can quote the template, and the values that it has read.
        if is_secret or kinds_read & {"secret", "env"}:
            is_named = isinstance(error, _Missing) and f'"{error.name}"' in text
            reason = error if is_named else _NO_REASON
            raise Invalid(f"the template cannot be expanded: {reason}") from None
        begin = text.find("{{")
        end = text.find("}}", begin)
        shown = text[begin : end + 2 if end >= 0 else None][:80]
        raise Invalid(f"template {shown} cannot be expanded: {error}") from error


def _reader(kind: str, texts: Mapping[str, str], kinds_read: set[str]) -> Callable[[str], str]:
    """Return the template function that reads variables, secrets or configs.

    It adds `kind` to `kinds_read` when it returns a real value.
    """

    def read(name: str) -> str:
        if name in texts:
            kinds_read.add(kind)
        if kind == "env":  # unset variables are empty texts
            return texts.get(name, "")
        if name not in texts and not isinstance(texts, _Any):
            raise _Missing(kind, name)
        return texts[name]

    return read


def _values(context: TemplateContext) -> TemplateFields:
    """Return the values of `context` by the names that templates use."""
    found: dict[str, Any] = {}
    for path, value in context.fields.items():
        *parents, name = path.split(".")[1:]
        place = found
        for parent in parents:
            place = place.setdefault(parent, {})
        place[name] = value
    for kind in ("Service", "Node"):
        found.setdefault(kind, {})["Labels"] = context.labels.get(kind, {})
    return _named(found, "")


def _named(values: Mapping[str, Any], path: str) -> TemplateFields:
    """Return `values` as TemplateFields. Error messages show `path` before a field's name."""
    return TemplateFields(
        {
            name: _named(value, f"{path}.{name}")
            if isinstance(value, dict) and name != "Labels"
            else value
            for name, value in values.items()
        },
        path,
    )
