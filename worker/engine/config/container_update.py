"""Changes the limits and restart policy of an existing container. Does no I/O."""

import msgspec

from common.errors import Invalid
from common.model.container import HostConfig, Limits, RestartPolicy
from worker.engine.config import container_settings


class ContainerUpdate(Limits, frozen=True, kw_only=True):
    """The body of `POST /containers/{id}/update`.

    If a field is 0, empty or missing, its setting does not change. There is one exception: 0 in
    `PidsLimit` removes the limit.
    """

    restart_policy: RestartPolicy | None = None


def apply_update(host: HostConfig, update: ContainerUpdate, available: int) -> HostConfig:
    """Return the container settings `host` with the changes in `update`. Raises Invalid."""
    fields = {name: getattr(update, name) for name in ContainerUpdate.__struct_fields__}
    changes = {name: value for name, value in fields.items() if value not in (0, "", None, ())}
    if update.pids_limit == 0:
        changes["pids_limit"] = -1
    rule = update.restart_policy
    if rule is not None and not rule.name:
        del changes["restart_policy"]
    elif rule is not None and host.auto_remove and rule.name != "no":
        raise Invalid("Restart policy cannot be updated because AutoRemove is enabled")
    if update.memory > 0 and not update.memory_swap and 0 < host.memory_swap < update.memory:
        raise Invalid(
            "Memory limit should be smaller than already set memoryswap limit, update the "
            "memoryswap at the same time"
        )
    return container_settings.check_host_config(msgspec.structs.replace(host, **changes), available)
