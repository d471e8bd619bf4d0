"""What a step has left behind, with Shoal and with its three oracles."""

from msgspec import Struct

COMPOSE, KEEPING, RENEWING = ORACLES = ("Compose", "0.7.0", "0.6.0")


class Seen(Struct, omit_defaults=True):
    """The result of a step."""

    files: dict[str, str] = {}  # the last line of each; of a shop, the build that each is from
    rows: list[str] = []  # those that a shop reads, sorted
    damage: str = ""  # what its database says instead
    process: str = ""  # changes with each start of a shop
    spare_volumes: list[str] = []  # those that Shoal has made beside the service's own
    node: str = ""
    requests: int = 0
    failed_requests: int = 0
    waited: bool = False  # no task ran while the node was drained
    error: str = ""
    output: str = ""
