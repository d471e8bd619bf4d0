"""Provides the values of an object, or of a list's row, to the templates of `--format`."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from cli.output.timestamps import format_timestamp
from common.docker.go_template import BadTemplate, Template, TemplateFields


class _Struct(dict[str, Any]):
    """Unlike a map, a struct of Go is true even if it is empty."""

    def __bool__(self) -> bool:
        return True


class _ManagerStatus(TemplateFields):
    """The API leaves out `Leader` if it is false, but scripts compare it with "false"."""

    def __missing__(self, name: str) -> Any:
        return False if name == "Leader" else None


class TemplateObject(TemplateFields):
    """An object in the API's form. As with docker, `.ID` also means the field `Id`."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__(values)
        match values:
            case {"Spec": {"Mode": dict(modes)} as spec}:
                empty = {name: _Struct() for name, mode in modes.items() if mode == {}}
                self["Spec"] = {**spec, "Mode": modes | empty}
            case {"ManagerStatus": dict(status)}:
                self["ManagerStatus"] = _ManagerStatus(status)

    def __missing__(self, name: str) -> Any:
        return self.get("Id") if name == "ID" else None


class _FieldProbe(TemplateFields):
    """Stands in for an object whose values are not known yet, and notes unknown fields."""

    def __init__(self, fields: Sequence[str]) -> None:
        super().__init__(dict.fromkeys(fields))
        self.unknown: list[str] = []

    def __missing__(self, name: str) -> Any:
        self.unknown.append(name)


def check_fields(template: Template, fields: Sequence[str]) -> None:
    """Raise BadTemplate if `template` reads another field of its object than these."""
    probe = _FieldProbe(fields)
    with contextlib.suppress(BadTemplate):  # it may work with the real values
        template.render(probe)
    if probe.unknown:
        known = ", ".join(f".{name}" for name in fields)
        raise BadTemplate(f"there is no field .{probe.unknown[0]}; there are {known}")


class TemplateRow(TemplateFields):
    """A row of a list, with its columns by name.

    Fields without a column come from `item`, the object in the API's form. Some of these fields are
    converted, as in Docker's templates.
    """

    def __init__(self, columns: Mapping[str, Any], item: Mapping[str, Any]) -> None:
        super().__init__(columns)
        self._item = item

    def __missing__(self, name: str) -> Any:
        if name == "Label":
            return lambda label: (_labels(self._item) or {}).get(label, "")
        if name == "Labels":
            return ",".join(f"{key}={text}" for key, text in (_labels(self._item) or {}).items())
        if name in self._item:
            return self._item[name]
        if name == "CreatedAt" and "Created" in self._item:
            return format_timestamp(self._item["Created"])
        if f"Enable{name}" in self._item:  # for .IPv4 and .IPv6 of networks
            return self._item[f"Enable{name}"]
        known = ", ".join(dict.fromkeys([*self, "Labels", *self._item]))
        raise BadTemplate(f"there is no field .{name}; there are {known}")


def _labels(item: Mapping[str, Any]) -> Any:
    return item.get("Labels") or (item.get("Spec") or {}).get("Labels")
