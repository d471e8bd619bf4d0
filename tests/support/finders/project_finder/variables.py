"""The rules for variables, judged from the stored values before and after each command."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tests.support.finders.project_finder.checkouts import ROLE, Checkout
from tests.support.finders.project_finder.facts import Broken, Command
from tests.support.finders.project_finder.project import INTERPOLATED, PASSED

NAMES = (*INTERPOLATED, *PASSED)
ENV_SET = "env set"


class Value(NamedTuple):
    """`sources` has who stored it, and all who have deployed the same value since.

    `Checkout.sender` stands for both the caller and the file. With `env_file: .env`, a line for
    ${NAME} is stored twice, and only the copy for env_file: can be removed and added again.
    """

    text: str | None = None
    sources: frozenset[str] = frozenset()
    stored_by: str = ""
    copied_by: str | None = None  # who has added that copy again; "" while it is removed


Values = Mapping[str, Value]


def offered_values(checkout: Checkout) -> dict[str, str | None]:
    """Return what the checkout's env files say. None: the file is there, but lacks the name."""
    files = {name: checkout.env_files.get(checkout.layout.env_file(name)) for name in NAMES}
    return {name: file.get(name) for name, file in files.items() if file}


def check_deployment(
    before: Values, texts: Mapping[str, str], checkout: Checkout, command: Command
) -> dict[str, Value]:
    """Check the stored `texts` after a deployment from `checkout`, and return them as values."""
    offered = offered_values(checkout)
    if "--keep-env" in command.flags or "using --keep-env" in command.output:
        offered = {}
    own = frozenset({checkout.sender})
    values = {}
    for name in NAMES:
        old = before[name]
        text = texts.get(name)
        if text != old.text:
            if name not in offered or text != offered[name]:
                raise Broken("a variable gets a value that production's env file lacks", name)
            _check_right_to_change(name, before, checkout, command)
            values[name] = Value(text, own, checkout.sender)
        elif name in offered and offered[name] == text and text is not None:
            values[name] = old._replace(sources=old.sources | own)
        else:
            if name in offered and offered[name] != text:
                _check_ignored(name, old, offered[name], command)
            values[name] = old
    if "one-env" in checkout.layout.traits:
        for name in offered.keys() & INTERPOLATED:
            if offered[name] is None:
                values[name] = values[name]._replace(copied_by="")
            elif values[name].copied_by == "":
                values[name] = values[name]._replace(copied_by=checkout.sender)
    return values


def _check_right_to_change(name: str, before: Values, checkout: Checkout, command: Command) -> None:
    if command.accepts(name) or "--overwrite-env" in command.flags:
        return
    old = before[name]
    if old.text is not None or ENV_SET in old.sources:
        if command.who not in old.sources:
            raise Broken("an env file changes another's value without a yes", name)
        return
    sources = _sources_of_file(name, before, checkout) - {ENV_SET}  # that belongs to no file
    if sources and command.who not in sources and command.who != ROLE:
        raise Broken("another's env file adds a variable without a yes", name)


def _check_ignored(name: str, old: Value, offered: str | None, command: Command) -> None:
    if offered is None and name in INTERPOLATED:  # the compose file still needs it
        return
    if old.sources == {command.who}:
        raise Broken("an edit of the own env file does not arrive", name)
    is_named = command.mentions(name) or name in command.named_before
    if offered is not None and not is_named:
        raise Broken("a value of an env file is dropped in silence", name)


def _sources_of_file(name: str, values: Values, checkout: Checkout) -> set[str]:
    """Return who has stored the values of the file to which `name` belongs."""
    env_file = checkout.layout.env_file
    neighbours = (values[other] for other in NAMES if env_file(other) == env_file(name))
    return {source for value in neighbours if value.text for source in value.sources}


def reasons_to_stop(values: Values, checkout: Checkout) -> Iterator[str]:
    """Yield the variables that the checkout's env files may not change without a yes."""
    for name, text in offered_values(checkout).items():
        old = values[name]
        is_stored = old.text is not None or ENV_SET in old.sources
        owners = {old.stored_by, old.copied_by or old.stored_by}
        if is_stored and text != old.text and owners != {checkout.sender}:
            yield name
    if checkout.is_role:
        return
    # A file has the lines for ${NAME}, those for env_file:, or both. Each kind is stored by itself.
    for kind in (INTERPOLATED, PASSED):
        if checkout.sender not in {values[name].stored_by for name in kind if values[name].text}:
            lines = checkout.env_files.get(checkout.layout.env_file(kind[0]), {})
            yield from (name for name in lines if name not in kind or values[name].text is None)


def undone_settings(now: Values, target: Values) -> list[str]:
    """Return the variables of `env set` and `unset` that going back to `target` changes."""
    changed = (name for name in NAMES if now[name].text != target[name].text)
    return [name for name in changed if ENV_SET in now[name].sources]


def check_texts(kind: str, wanted: Values, texts: Mapping[str, str]) -> None:
    for name in NAMES:
        if texts.get(name) != wanted[name].text:
            raise Broken(kind, f"{name} is {texts.get(name)}, and not {wanted[name].text}")
