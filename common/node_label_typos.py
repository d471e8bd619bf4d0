"""Finds labels of nodes that were written like a constraint, and so do not match it."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

_PREFIX = "node.labels."


class LabelTypo(NamedTuple):
    """A label as it is stored (`name`), what is odd about it, and what was probably meant."""

    name: str
    text: str
    meant_name: str
    meant_value: str

    @property
    def fix_flags(self) -> tuple[str, ...]:
        """Return the flags of `shoal node update` that correct the label."""
        remove = ("--label-rm", self.name) if self.name != self.meant_name else ()
        return (*remove, "--label-add", f"{self.meant_name}={self.meant_value}")


def find_label_typos(labels: Mapping[str, str]) -> Iterator[LabelTypo]:
    """Yield the labels whose name begins with "node.labels.", or whose value begins with "="."""
    for name, value in sorted(labels.items()):
        meant = name.removeprefix(_PREFIX) or name
        if meant != name:
            text = f"the label {name} begins with {_PREFIX}, which belongs only in constraints"
        elif value.startswith("="):
            text = f"the label {name} has the value {value}; == belongs only in constraints"
        else:
            continue
        yield LabelTypo(name, text, meant, value.lstrip("="))
