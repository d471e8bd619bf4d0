"""Keeps nodes from reading the text of a variable as a template. Does no I/O."""

import re
from collections.abc import Collection, Iterable

from common.compose.env_files import EnvLine
from common.errors import Invalid

_FIELD = re.compile(r"\.(Service|Task|Node)\b")
_ESCAPE = re.compile(r'\{\{[^"`{}]*["`][^"`{}]*[{}]')


def has_escape(text: str) -> bool:
    """Whether `text` writes braces as a string in a template, as in {{"{{"}}."""
    return _ESCAPE.search(text) is not None


def variable_texts(files: Iterable[Iterable[EnvLine]]) -> list[str]:
    """Return the values of variables that look like templates, longest first.

    The author of an env file with an escape has meant it as a template.
    """
    every = (line for lines in files for line in lines if line.text)
    texts = {line.text or "" for line in every if line.is_pinned or not has_escape(line.text or "")}
    values = [text.replace("$$", "$") for text in texts if "{{" in text]
    return sorted(values, key=lambda value: (-len(value), value))


def escape_line(line: str, values: Collection[str], deployed: Collection[str]) -> str:
    """Return NAME=VALUE with only those templates left that the compose file means for Shoal.

    `values` are from `variable_texts`. A line that is `deployed` keeps its meaning, and its tasks.
    """
    name, _, value = line.partition("=")
    if "{{" not in value:
        return line
    if _is_foreign_template(value):
        return f"{name}={_escape(value)}"
    if not values or line in deployed:
        return line
    as_text = f"{name}={_escape_each(value, values)}"
    if as_text in deployed:
        return as_text
    # A password can be a valid template by chance, but it names no field of a task.
    texts = [text for text in values if not (_FIELD.search(text) and _is_valid(text))]
    return f"{name}={_escape_each(value, texts)}"


def _escape_each(value: str, texts: Collection[str]) -> str:
    if not texts:
        return value
    return re.sub("|".join(map(re.escape, texts)), lambda match: _escape(match[0]), value)


def _is_foreign_template(value: str) -> bool:
    """Whether `value` is a template of the application, such as {{ title }}."""
    return not _FIELD.search(value) and not _is_valid(value)


def _is_valid(value: str) -> bool:
    from common.model import task_template  # imported here, as it takes long

    try:
        with task_template.shared_render_budget(task_template.SERVICE):
            task_template.check(value)
    except Invalid:
        return False
    return True


def _escape(text: str) -> str:
    return text.replace("{{", '{{"{{"}}')
