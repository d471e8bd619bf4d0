"""Requests and results of TCP checks on the published ports of tasks."""

from typing import Annotated

import msgspec

FAULTS_MAX = 2000  # in one report
PORTS_MAX = 16  # of one task in one check
LISTENERS_MAX = 5  # in one fault

CLOSED = "closed"  # the program does not listen at the address to which the port leads
STALLED = "stalled"  # it listens, but leaves connections in the backlog
UNREACHABLE = "unreachable"  # connections do not get to it

_Text = Annotated[str, msgspec.Meta(max_length=64)]


class TargetPorts(msgspec.Struct, frozen=True):
    """The ports of a container to which published ports lead."""

    tcp: frozenset[int]
    udp: frozenset[int] = frozenset()
    expected: frozenset[int] = frozenset()  # those of `tcp` at which the service has answered


class PortCheck(msgspec.Struct, frozen=True, kw_only=True, tag="port-check"):
    """Ask an agent to try ports. Each set of ports is sent once, with the ids of its tasks."""

    targets: tuple[tuple[TargetPorts, tuple[str, ...]], ...]


class PortFault(msgspec.Struct, frozen=True, kw_only=True):
    """A TCP port of a task that has failed two checks in a row."""

    task_id: _Text
    port: int
    kind: _Text
    was_open: bool = False  # at an earlier check of the same process
    is_optional: bool = False  # it has never been open, and another port works
    # ADDRESS:PORT at which the program listens
    listeners: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=LISTENERS_MAX)] = ()


class TriedPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the last check of a task. Ports that open on demand are left out."""

    task_id: _Text
    is_open: Annotated[dict[int, bool], msgspec.Meta(max_length=PORTS_MAX)]
    listeners: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=LISTENERS_MAX)] = ()


class PortReport(msgspec.Struct, frozen=True, kw_only=True, tag="port-report"):
    faults: Annotated[tuple[PortFault, ...], msgspec.Meta(max_length=FAULTS_MAX)]
    tried: Annotated[tuple[TriedPorts, ...], msgspec.Meta(max_length=FAULTS_MAX)] = ()
