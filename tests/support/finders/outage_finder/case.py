"""A case: the shape of a service, an operation, the first leader, and faults.

    stop-first drain m3 hang:m1@-5

The service's first replica runs on m1. A fault is KIND:MACHINE@SECONDS, counted from the operation.
"""

import random
import re
from typing import NamedTuple

from tests.support.finders.arguments import FIRST_SIDECAR_SEED

MACHINES = ("m1", "m2", "m3")
NO_OPERATION = "none"
OWNER_UPDATE = "update-owner"


class Shape(NamedTuple):
    options: str
    boot_s: float = 2
    stop_s: float = 1
    loss_grace_s: float = 0  # 0: the default
    is_single_writer: bool = False  # whether a slot must never have two processes
    is_pinned: bool = False  # whether it can only wait for its node
    owner: str | None = None  # for a sidecar: the options of the service whose network it uses


_STOP_FIRST = "--update-order stop-first --rollback-order stop-first"
_START_FIRST = "--update-order start-first --rollback-order start-first"
_SHARED = "--label shoal.volumes=anywhere --mount type=bind,src={shared},dst=/data"
SHAPES = {
    "single": Shape(""),
    "pair": Shape("--replicas 2"),
    "six": Shape("--replicas 6 --update-parallelism 2", is_single_writer=True),
    "global": Shape("--mode global"),
    "start-first": Shape(_START_FIRST),
    "start-first-pair": Shape(f"--replicas 2 {_START_FIRST}"),
    "one-per-node": Shape(f"--replicas 2 --replicas-max-per-node 1 {_START_FIRST}", boot_s=5),
    "host-port": Shape(f"--replicas 2 -p mode=host,published=81,target=80 {_START_FIRST}"),
    "stop-first": Shape(_STOP_FIRST, is_single_writer=True),
    "slow-pair": Shape(f"--replicas 2 --update-delay 12s {_STOP_FIRST}", 15, is_single_writer=True),
    "volume": Shape("--mount src=data,dst=/data", is_single_writer=True, is_pinned=True),
    "shared": Shape(f"{_STOP_FIRST} {_SHARED}", stop_s=8, is_single_writer=True),
    "shared-grace": Shape(f"{_STOP_FIRST} {_SHARED}", loss_grace_s=300, is_single_writer=True),
    "grace-trio": Shape(f"--replicas 3 {_STOP_FIRST}", loss_grace_s=300, is_single_writer=True),
    "sidecar": Shape("", is_single_writer=True, owner=""),
    "sidecar-stop-first": Shape(_STOP_FIRST, is_single_writer=True, owner=_STOP_FIRST),
    "sidecar-start-first": Shape("", is_single_writer=True, owner=_START_FIRST),
    "sidecar-volume": Shape(
        "--mount src=data,dst=/data", is_single_writer=True, is_pinned=True, owner=""
    ),
}

OPERATIONS = {
    NO_OPERATION: "",
    "update": "service update --detach --image web:2 web",
    "variable": "service update --detach --env-add A=1 web",
    "restart": "service update --detach --force web",
    "rollback": "service rollback --detach web",
    "drain": "node update --availability drain m1",
    "drain-other": "node update --availability drain m2",
    "move": "service update --detach --constraint-add node.hostname!=m1 web",
    "join": "swarm join",
    OWNER_UPDATE: "service update --detach --env-add A=1 s_vpn",
}


class FaultKind(NamedTuple):
    begin: str  # a method of `Machine`
    end: str
    lasts_s: float
    limit_s: float  # the longest outage of this fault alone, without the time to stop and to boot


FAULTS = {
    "loss": FaultKind("power_off", "start", 90, 17),
    "crash": FaultKind("power_off", "start", 8, 14),
    "reboot": FaultKind("shut_down", "start", 20, 5),
    "cut": FaultKind("cut_off", "reconnect", 40, 17),
    "hiccup": FaultKind("cut_off", "reconnect", 8, 10),
    "blip": FaultKind("cut_off", "reconnect", 3, 5),
    "hang": FaultKind("freeze_daemon", "thaw_daemon", 80, 3),
    "stall": FaultKind("freeze_daemon", "thaw_daemon", 20, 0),
    "restart": FaultKind("stop_daemon", "start", 8, 0),
    "kill": FaultKind("kill_daemon", "start", 2, 0),
}


class Fault(NamedTuple):
    kind: str
    machine: str
    at_s: float

    def __str__(self) -> str:
        return f"{self.kind}:{self.machine}@{self.at_s:g}"


class Case(NamedTuple):
    shape: str
    operation: str
    leader: str
    faults: tuple[Fault, ...] = ()

    def __str__(self) -> str:
        return " ".join([self.shape, self.operation, self.leader, *map(str, self.faults)])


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


def draw_case(seed: int) -> Case:
    rng = random.Random(seed)
    is_sidecar = seed >= FIRST_SIDECAR_SEED
    shape = rng.choice(
        [name for name, one in SHAPES.items() if (one.owner is not None) == is_sidecar]
    )
    operations = [name for name in OPERATIONS if name != OWNER_UPDATE]
    operations += [OWNER_UPDATE] * 4 if is_sidecar else []
    last_s = 2 * SHAPES[shape].boot_s + 4
    faults = tuple(
        Fault(rng.choice(list(FAULTS)), machine, round(rng.uniform(-15, last_s), 1))
        for machine in rng.sample(MACHINES, rng.choice([1, 1, 2]))
    )
    return Case(shape, rng.choice(operations), rng.choice(MACHINES), faults)
