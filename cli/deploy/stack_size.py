"""Refuses a project that cannot fit into a request, before the slow conversion of its services."""

from collections.abc import Iterable

from common.compose.project import Project, active_services
from common.errors import Invalid

REQUEST_BYTES_MAX = 4 << 20  # the daemon's limit
# The JSON of a service has at least its image, network and mode, besides its name.
SERVICE_BYTES_MIN = 110


def check_service_count(project: Project, profiles: Iterable[str]) -> None:
    """Raise Invalid if even the smallest possible services would be too many."""
    names = active_services(project, profiles)
    if sum(SERVICE_BYTES_MIN + len(name) for name in names) > REQUEST_BYTES_MAX:
        raise Invalid(
            f"the stack is too large: its {len(names):,} services take more than "
            f"{REQUEST_BYTES_MAX >> 20} MiB, the limit of a request; split the stack"
        )
