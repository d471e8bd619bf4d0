"""Checks that an instruction takes only what the user has allowed for the build. Does no I/O.

Dockerfiles and base images often come from other people. The names are those of BuildKit.
"""

from common.errors import Invalid
from worker.builder.build_request import HOST_NETWORK, BuildRequest
from worker.dockerfile.instructions import Instruction, Run


def check_granted(request: BuildRequest, do: Instruction) -> None:
    """Raise Invalid if `do` needs an entitlement that `request` does not grant."""
    granted = HOST_NETWORK in request.allowed or request.host.network_mode == "host"
    if isinstance(do, Run) and do.network == "host" and not granted:
        raise Invalid(
            f"{HOST_NETWORK} is not allowed: RUN --network=host reaches all that this machine "
            f"reaches; if you trust the command, build with --allow {HOST_NETWORK}"
        )
