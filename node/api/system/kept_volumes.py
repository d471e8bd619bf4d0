"""Asks the cluster which volumes of this node are not unused, although no container has them."""

from common.errors import ShoalError, Unavailable, describe
from node.api.server.backend import Backend


async def kept_volumes(daemon: Backend) -> dict[str, str]:
    """Return volume -> service. Raises Unavailable if the node is in a cluster that cannot say.

    An earlier answer would not do: a service may have been created since.
    """
    swarm = daemon.swarm
    if swarm.state == "inactive":
        return {}
    reason = swarm.error or f"its state in the cluster is {swarm.state}"
    if swarm.member is not None:
        try:
            return await swarm.member.kept_volumes()
        except ShoalError as error:
            reason = describe(error)
    raise Unavailable(
        f"this node cannot ask the cluster which volumes its services need ({reason}), so none "
        "counts as unused. Try again later, prune without volumes, or name each one: "
        "shoal volume rm NAME"
    )
