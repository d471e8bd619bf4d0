"""Functions that define the flags of `service create` and `service update`.

Each flag is defined in one place, with its name, its help, and the place of its value in the
service's spec.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import click

Spec = dict[str, Any]
Flags = Mapping[str, Any]
Option = Callable[[Any], Any]

CONTAINER = ("TaskTemplate", "ContainerSpec")
RESOURCES = ("TaskTemplate", "Resources")
PLACEMENT = ("TaskTemplate", "Placement")


def _nothing(_spec: Spec, _flags: Flags) -> None:
    """Write nothing: `cli.flags.service.spec` or the command handles the flag."""


class Flag(NamedTuple):
    """The click options of a flag for `service create` and for `service update`.

    If the user gives the flag, `write` puts its value into a spec. If the flag sets a single field,
    `setting` is the name of the flag's parameter.
    """

    create: tuple[Option, ...]
    update: tuple[Option, ...]
    write: Callable[[Spec, Flags], None] = _nothing
    setting: str = ""


class FlagGroup(NamedTuple):
    """Flags on one subject, which the help lists below `heading`."""

    heading: str
    flags: tuple[Flag, ...]


def field_setter(
    *path: str, through: Callable[[Any], Any] = lambda value: value
) -> Callable[..., None]:
    """Return a function that writes a value to `path` in a spec.

    The function creates missing objects on this path, and converts the value with `through`.
    """

    def put(spec: Spec, value: Any) -> None:
        for name in path[:-1]:
            if spec.get(name) is None:
                spec[name] = {}
            spec = spec[name]
        spec[path[-1]] = through(value)

    return put


def field_flag(
    *names: str,
    path: tuple[str, ...],
    through: Callable[[Any], Any] = lambda value: value,
    **attributes: Any,
) -> Flag:
    """Return a flag that sets the field at `path`. `through` converts the flag's value."""
    put, parameter = field_setter(*path, through=through), _parameter(names)

    def write(spec: Spec, flags: Flags) -> None:
        if parameter in flags:
            put(spec, flags[parameter])

    option = click.option(*names, **attributes)
    return Flag((option,), (option,), write, parameter)


def label_flag(name: str, key: str, *, has_details: bool = False, **attributes: Any) -> Flag:
    """Return a flag that sets the label `key` (docs/reference/service-labels.md).

    An empty value removes the label. With `has_details`, an empty value also removes the labels
    whose names begin with `key` and a dot.
    """
    parameter = _parameter((name,))

    def write(spec: Spec, flags: Flags) -> None:
        if parameter not in flags:
            return
        value = flags[parameter]
        text = ",".join(value) if isinstance(value, tuple | list) else str(value)
        labels: dict[str, str] = spec.get("Labels") or {}
        if text:
            labels[key] = text
        else:
            labels.pop(key, None)
            if has_details:
                labels = {n: v for n, v in labels.items() if not n.startswith(f"{key}.")}
        spec["Labels"] = labels

    option = click.option(name, **attributes)
    return Flag((option,), (option,), write)


def repeatable_flag(
    name: str,
    metavar: str,
    removed: str,
    help: str,
    help_rm: str,
    *,
    short: tuple[str, ...] = (),
    write: Callable[[Spec, Flags], None] = _nothing,
) -> Flag:
    """Return a repeatable flag: --NAME for `create`, --NAME-add and --NAME-rm for `update`."""
    return Flag(
        (click.option(*short, f"--{name}", multiple=True, metavar=metavar, help=help),),
        (
            click.option(f"--{name}-add", multiple=True, metavar=metavar, help=help),
            click.option(f"--{name}-rm", multiple=True, metavar=removed, help=help_rm),
        ),
        write,
    )


def list_flag(
    name: str,
    path: tuple[str, ...],
    metavar: str,
    removed: str,
    help: str,
    help_rm: str,
    *,
    read: Callable[[str], Any] = str,
    names: Callable[[Any], tuple[str, ...]] = lambda item: (item,),
) -> Flag:
    """Return a repeatable flag that adds items to the list at `path` in a spec, or removes them.

    `read` turns a value of the flag into an item. An item can have several names, which `names`
    returns. --NAME-rm accepts any of them. A new item replaces an old one with the same first name.
    """
    parameter = _parameter((f"--{name}",))

    def write(spec: Spec, flags: Flags) -> None:
        texts = (*flags.get(parameter, ()), *flags.get(f"{parameter}_add", ()))
        gone = flags.get(f"{parameter}_rm", ())
        if not texts and not gone:
            return
        for step in path[:-1]:
            spec[step] = spec.get(step) or {}
            spec = spec[step]
        add_and_remove_items(spec, path[-1], [read(text) for text in texts], gone, names)

    return repeatable_flag(name, metavar, removed, help, help_rm, write=write)


def add_and_remove_items(
    holder: Spec,
    field: str,
    added: list[Any],
    removed: Iterable[str],
    names: Callable[[Any], tuple[str, ...]],
) -> None:
    """Remove items with a name in `removed` from the list `holder[field]`, and add `added`.

    `names` returns the names of an item. An added item replaces an old one if the first of their
    names is the same.
    """
    gone, replaced = set(removed), {names(item)[0] for item in added}
    if not gone and not replaced:
        return
    holder[field] = [
        item
        for item in holder.get(field) or []
        if gone.isdisjoint(names(item)) and names(item)[0] not in replaced
    ] + added


def create_only_flag(*names: str, **attributes: Any) -> Flag:
    """Return a flag of `service create` that `cli.flags.service.spec` or the command handles."""
    return Flag((click.option(*names, **attributes),), ())


def update_only_flag(*names: str, **attributes: Any) -> Flag:
    """Return a flag of `service update` that `cli.flags.service.spec` or the command handles."""
    return Flag((), (click.option(*names, **attributes),))


def create_and_update_flag(*names: str, **attributes: Any) -> Flag:
    """Return a flag of both commands that `cli.flags.service.spec` or the command handles."""
    option = click.option(*names, **attributes)
    return Flag((option,), (option,))


def _parameter(names: tuple[str, ...]) -> str:
    """Return the name under which click passes the value of the option `names`."""
    return names[-1].partition("/")[0].removeprefix("--").replace("-", "_")
