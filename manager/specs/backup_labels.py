"""Reads the label shoal.backup of a volume, which a service has in its mount.

It also has the exit code with a meaning for the command in shoal.backup.before.
"""

from common.errors import Conflict
from common.model.extension_labels import BACKUP
from common.model.mounts import Mount
from common.model.service import ServiceSpec

# YAML turns an unquoted `off` into "false".
_VALUES = {"on": False, "true": False, "off": True, "false": True}
PREFER_ANOTHER_MEMBER = 75  # EX_TEMPFAIL


class AnotherMemberPreferred(Conflict):
    """The command has ended with PREFER_ANOTHER_MEMBER. Outside a group, that is a failure."""


def _value(mount: Mount, default: str = "on") -> str:
    labels = mount.volume_options.labels if mount.volume_options is not None else {}
    return labels.get(BACKUP, default).strip().lower()


def is_off(value: str) -> bool:
    return _VALUES.get(value.strip().lower(), False)


def is_excluded(mount: Mount, default: str = "on") -> bool:
    return is_off(_value(mount, default))


def warnings(spec: ServiceSpec) -> list[str]:
    """Return a warning for each unknown value. It is no error, as release 0.3.0 accepted all."""
    container = spec.task_template.container_spec
    return [
        f"label {BACKUP} = {_value(mount)[:80]!r} of volume {mount.source} has no effect; "
        "use on or off"
        for mount in (container.mounts if container is not None else ())
        if _value(mount) not in _VALUES
    ]
