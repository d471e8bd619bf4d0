"""A case: the shape of a service, an operation, the first leader, and faults.

    stop-first drain m3 hang:m1@-5

The service's first replica runs on m1. A fault is KIND:MACHINE@SECONDS, counted from the operation.
"""

import re
from typing import NamedTuple

MACHINES = ("m1", "m2", "m3")


class Shape(NamedTuple):
    options: str
    boot_s: float = 2
    stop_s: float = 1
    loss_grace_s: float = 0  # 0: the default


_STOP_FIRST = "--update-order stop-first --rollback-order stop-first"
_START_FIRST = "--update-order start-first --rollback-order start-first"
_SHARED = "--label shoal.volumes=anywhere --mount type=bind,src={shared},dst=/data"
SHAPES = {
    "single": Shape(""),
    "start-first": Shape(_START_FIRST),
    "one-per-node": Shape(f"--replicas 2 --replicas-max-per-node 1 {_START_FIRST}", boot_s=5),
    "stop-first": Shape(_STOP_FIRST),
    "slow-pair": Shape(f"--replicas 2 --update-delay 12s {_STOP_FIRST}", boot_s=15),
    "volume": Shape("--mount src=data,dst=/data"),
    "shared": Shape(f"{_STOP_FIRST} {_SHARED}", stop_s=8),
    "shared-grace": Shape(f"{_STOP_FIRST} {_SHARED}", loss_grace_s=300),
    "grace-trio": Shape(f"--replicas 3 {_STOP_FIRST}", loss_grace_s=300),
}

OPERATIONS = {
    "none": "",
    "update": "service update --detach --image web:2 web",
    "variable": "service update --detach --env-add A=1 web",
    "restart": "service update --detach --force web",
    "drain": "node update --availability drain m1",
    "move": "service update --detach --constraint-add node.hostname!=m1 web",
}


class FaultKind(NamedTuple):
    begin: str  # a method of `Machine`
    end: str
    lasts_s: float


FAULTS = {
    "loss": FaultKind("power_off", "start", 90),
    "crash": FaultKind("power_off", "start", 8),
    "reboot": FaultKind("shut_down", "start", 20),
    "cut": FaultKind("cut_off", "reconnect", 40),
    "hiccup": FaultKind("cut_off", "reconnect", 8),
    "blip": FaultKind("cut_off", "reconnect", 3),
    "hang": FaultKind("freeze_daemon", "thaw_daemon", 80),
    "stall": FaultKind("freeze_daemon", "thaw_daemon", 20),
    "restart": FaultKind("stop_daemon", "start", 8),
}


class Fault(NamedTuple):
    kind: str
    machine: str
    at_s: float


class Case(NamedTuple):
    shape: str
    operation: str
    leader: str
    faults: tuple[Fault, ...] = ()


def parse_case(line: str) -> Case:
    """Raises ValueError."""
    shape, operation, leader, *words = line.split()
    if shape not in SHAPES or operation not in OPERATIONS or leader not in MACHINES:
        raise ValueError(f"{line!r} does not begin with a shape, an operation and a machine")
    faults = []
    for word in words:
        kind, machine, at_s = re.split("[:@]", word)
        if kind not in FAULTS or machine not in MACHINES:
            raise ValueError(f"{word!r} is not KIND:MACHINE@SECONDS")
        faults.append(Fault(kind, machine, float(at_s)))
    return Case(shape, operation, leader, tuple(faults))
