"""Reads the counters of routes and servers from HAProxy's statistics. Does no I/O."""

from typing import NamedTuple

from worker.proxy import maintenance_maps
from worker.proxy.haproxy_state import HAProxyState

COMMAND = "show stat -1 2 -1"  # all backends, without their servers
CLASSES = ("1xx", "2xx", "3xx", "4xx", "5xx")


class RouteCounters(NamedTuple):
    """What this node's proxy has counted for a route, since it last started or reloaded."""

    route: str
    service: str
    tasks: int
    responses: dict[str, int]  # by class of status; with the proxy's own, such as 503
    errors: int  # requests for which no task gave a complete response
    latency_s: float  # from a request to the headers of its response; a moving mean
    maintenance: str = ""  # see `Maintenance.digest`


def parse_route_counters(text: str, state: HAProxyState) -> list[RouteCounters]:
    # The rows of backends have no quoted values. With 200 columns each, a dict for a row is slow.
    header, _, table = text.partition("\n")
    columns = {name: index for index, name in enumerate(header.split(","))}
    rows = {line.partition(",")[0]: line.split(",") for line in table.splitlines()}

    def number(backend: str, *names: str) -> int:
        row = rows[backend]
        total = 0
        for name in names:
            index = columns.get(name, len(row))
            if index < len(row) and row[index].isdecimal():
                total += int(row[index])
        return total

    return [
        RouteCounters(
            route=name,
            service=state.services[name],
            tasks=len(state.servers[backend]),
            responses={kind: number(backend, f"hrsp_{kind}") for kind in CLASSES},
            errors=number(backend, "econ", "eresp"),
            latency_s=number(backend, "qtime", "ctime", "rtime") / 1000,
            maintenance=state.maps.get(maintenance_maps.MAINTENANCE, {}).get(backend, ""),
        )
        for name, backend in state.backends.items()
        if backend in rows
    ]


def servers_command(backend: str) -> str:
    return f"show stat {backend} 4 -1"


def parse_busy_servers(text: str) -> set[str]:
    """Return BACKEND/SERVER of the servers with sessions, from the answer to `servers_command`."""
    # All versions begin with the same columns: pxname, svname, qcur, qmax and scur.
    rows = (line.split(",", 5) for line in text.splitlines()[1:])
    return {f"{row[0]}/{row[1]}" for row in rows if len(row) > 4 and row[4] != "0"}
