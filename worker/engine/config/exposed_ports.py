"""Turns a container's exposed ports into single ports.

Images may expose ranges, such as `33060-33061/tcp`. Since 29.0, the docker command refuses any
answer that has one.
"""

from collections.abc import Iterable


def expand_port_ranges(exposed: Iterable[str] | None) -> list[str]:
    """Return each port in the checked ExposedPorts once, in the form `80/tcp`."""
    ranges = []
    for text in exposed or ():
        numbers, _, protocol = text.partition("/")
        first, _, last = numbers.partition("-")
        ranges.append((protocol or "tcp", int(first), int(last or first)))
    found: list[str] = []
    listed: dict[str, int] = {}  # highest port so far, by protocol: ranges may overlap
    for protocol, low, high in sorted(ranges):
        done = listed.get(protocol, 0)
        found += (f"{port}/{protocol}" for port in range(max(low, done + 1), high + 1))
        listed[protocol] = max(done, high)
    return found
