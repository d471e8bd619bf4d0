"""Converts ContainerSpec.Privileges to security options of a task's container."""

from collections.abc import Mapping

from common.errors import NotSupported

# Values that every container has by default.
_GIVEN: Mapping[str, object] = {
    "SELinuxContext": {"Disable": True},
    "AppArmor": {"Mode": "default"},
    "Seccomp": {"Mode": "default"},
}
_OPTIONS = (
    ("NoNewPrivileges", True, "no-new-privileges"),
    ("Seccomp", {"Mode": "unconfined"}, "seccomp=unconfined"),
    ("AppArmor", {"Mode": "disabled"}, "apparmor=unconfined"),
)


def non_default_fields(privileges: Mapping[str, object]) -> dict[str, object]:
    """Return the fields of `privileges` that differ from the defaults of every container.

    Fields that are false or empty are left out, because not all releases of Docker send them.
    """
    found = {}
    for name, value in privileges.items():
        wanted = {k: v for k, v in value.items() if v} if isinstance(value, dict) else value
        if wanted and wanted != _GIVEN.get(name):
            found[name] = wanted
    return found


def security_options(privileges: Mapping[str, object]) -> tuple[str, ...]:
    """Return the privileges as security options of a container. Raises NotSupported."""
    found = []
    for name, value in non_default_fields(privileges).items():
        option = next((text for *known, text in _OPTIONS if known == [name, value]), None)
        if option is None:
            raise NotSupported(
                f"ContainerSpec.Privileges.{name} = {value} is not supported; leave it out"
            )
        found.append(option)
    return tuple(found)
