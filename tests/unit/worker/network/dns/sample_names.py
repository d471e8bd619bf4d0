"""Tasks and services for the resolver to find."""

from common.protocol.endpoint_table import OverlayEndpoint, ServiceEntry
from worker.network.dns.name_resolution import NetworkScope

SCOPES = [NetworkScope("blue", "Blue")]
WEB = ServiceEntry(service_id="s", name="web", vips={"blue": "10.0.1.2"})
ROUND = ServiceEntry(service_id="r", name="rr", aliases={"blue": ("rr",)})


class NoUpstream:
    async def query(self, *_: object, **__: object) -> bytes | None:
        raise AssertionError("nobody else is to be asked")


def task(number: int, active: bool, service: str = "s") -> OverlayEndpoint:
    return OverlayEndpoint(
        task_id=f"t{number}",
        network_id="blue",
        node_id="n",
        address=f"10.0.1.{number}",
        mac="",
        task_name=f"web.{number}",
        service_id=service,
        aliases=("either",),
        active=active,
    )
