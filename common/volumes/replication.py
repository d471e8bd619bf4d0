"""Finds the signs that a database's servers copy their data from each other. Does no I/O.

One env file often serves all services, so only the database's own variables count.
"""

import re

from common.model.task import ContainerSpec
from common.volumes.database_table import DATABASES, DatabaseKind

_OFF = ("", "0", "false", "no", "off")
_DISABLED_OPTION = re.compile(r"--[\w-]+[= ](0|false|no|off)(?!\S)")
_WITH_OPTIONS = ("_flags", "_args", "_options", "_opts", "_replication_mode")


def is_replicating(service: str, container: ContainerSpec, database: DatabaseKind | None) -> bool:
    """Whether the settings of `database` show replication. An unknown one may have any sign."""
    kinds = DATABASES if database is None else (database,)
    signs = [sign for kind in kinds for sign in kind.replication_signs.split()]
    prefixes = [""] if database is None else database.variable_prefixes.lower().split()
    texts = [container.image, *container.command, *container.args]
    in_command = re.findall(r"\$\{?(\w+)", " ".join(texts).lower())
    for entry in map(str.lower, container.env):
        name, _, value = entry.partition("=")
        if name in in_command and value.startswith("-"):  # a shell fills these options in
            texts.append(value)
        is_own_host = name.endswith("_host") and f"_{service.lower()}".endswith(f"_{value}")
        if value in _OFF or is_own_host or not entry.startswith((*prefixes, *signs)):
            continue
        # Other values are names and passwords, which may have any word in them.
        texts.append(entry if f"_{name}".endswith(_WITH_OPTIONS) else f"{name}=")
    enabled = _DISABLED_OPTION.sub("", " ".join(texts).lower())
    return any(sign in re.sub("[-.]", "_", enabled) for sign in signs)
