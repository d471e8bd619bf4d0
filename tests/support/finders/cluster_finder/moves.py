"""The moves of which scenarios consist: what people type, and what goes wrong."""

import dataclasses
import itertools
import random
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.support.finders.cluster_finder.shapes import (
    NODE_LABEL,
    STACK,
    TOO_MUCH_MEMORY,
    Project,
    Server,
)
from tests.support.scenarios.text_format import REPAIR_OF

# Each kind of release has its weight. `nowhere` fits on no node.
RELEASES = {
    "slow": 1,
    "big": 1,
    "unhealthy": 4,
    "crashes": 4,
    "500": 2,
    "writes-crashes": 1,
    "nowhere": 3,
}


@dataclasses.dataclass
class Move:
    lines: list[str]  # actions that begin together; only the last one may be a command
    repair: tuple[int, str] | None = None  # an action that follows after so many seconds
    machine: str = ""  # which the fault hits
    closer: "Move | None" = None  # a later move that undoes this one
    followers: Sequence["Move"] = ()  # steps that come right after this one


class Moves:
    """Each method draws one move."""

    def __init__(
        self, rng: random.Random, project: Project, machines: list[str], releases: Sequence[str]
    ) -> None:
        self._rng = rng
        self._project = project
        self._first_machines = tuple(machines)
        self._machines = machines
        self._releases = releases
        self._numbers = itertools.count(2)
        self._left: list[str] = []
        self._misfits: dict[str, str] = {}  # why the last release of a server fits nowhere
        self._migration_fails = False
        self._rolls_back = rng.choice([0.2, 0.6, 0.9])

    # Releases

    def release(self) -> Move:
        if self._project.is_stack and self._rng.random() < 0.85:
            return self._deploy([server.key for server in self._project.servers], named=[])
        server = self._server()
        image, misfit = self._draw_release(server)
        flags = {
            "memory": f"--reserve-memory {TOO_MUCH_MEMORY}",
            "constraint": "--constraint-add node.labels.typo==1",
        }
        undo = {
            "memory": f"--reserve-memory {server.memory}",
            "constraint": "--constraint-rm node.labels.typo==1",
        }
        last = self._misfits.get(server.key, "")
        self._misfits[server.key] = misfit = misfit and (last or misfit)
        flag = flags[misfit] if misfit else undo.get(last, "")
        return _typed(f"service update --image {image} {flag} {self._name(server)}")

    def release_one(self) -> Move:
        keys = [self._rng.choice(self._project.servers).key]
        flags = "--no-deps" if self._rng.random() < 0.15 else ""
        return self._deploy(keys, named=keys, flags=flags)

    def _deploy(self, keys: list[str], *, named: list[str], flags: str = "") -> Move:
        edits = self._edit_project(keys)
        if self._rng.random() < self._rolls_back:
            flags += " --rollback-on-failure"
        return _typed(f"stack deploy {flags} {STACK} {' '.join(named)}", after=edits)

    def _edit_project(self, keys: list[str]) -> list[str]:
        shapes = self._project.shapes
        servers = [server for server in self._project.servers if server.key in keys]
        is_migrated = "migration" in shapes and "web" in keys
        is_migrated = is_migrated and (self._migration_fails or self._rng.random() < 0.7)
        fails = is_migrated and bool(self._releases) and self._coin()
        edits = []
        for server in self._rng.sample(servers, self._rng.randint(1, len(servers))):
            image, misfit = self._draw_release(server, is_good=fails)
            edits.append(_set(server.key, "image", image))
            if misfit or self._misfits.get(server.key):
                memory = TOO_MUCH_MEMORY if misfit else server.memory
                edits.append(
                    _set(server.key, "deploy.resources.reservations.memory", f"'{memory}'")
                )
            self._misfits[server.key] = misfit and "memory"
        if is_migrated:
            self._migration_fails = fails
            suffix = "-crashes" if fails else ""
            edits.append(_set("migrate", "image", f"migrate:{next(self._numbers)}{suffix}"))
        others = {
            "redis": _set("queue", "image", self._rng.choice(["redis:7", "redis:8"])),
            "database": _set("db", "image", self._rng.choice(["postgres:17.1", "postgres:17.2"])),
            "sidecar": _set(self._rng.choice(["vpn", "agent"]), "environment.A", self._word()),
            "project-files": f"put {self._rng.choice(PROJECT_FILES)}: VERSION={self._word()}",
        }
        return edits + [edit for shape, edit in others.items() if shape in shapes and self._coin()]

    def _draw_release(self, server: Server, *, is_good: bool = False) -> tuple[str, str]:
        """Return a new tag, and why the release fits on no node, if so."""
        kind = ""
        if self._releases and not is_good and self._rng.random() < 0.6:
            kind = self._rng.choice(self._releases)
        tag = f"{server.repository}:{next(self._numbers)}{server.suffix}"
        if kind == "nowhere":
            return tag, self._rng.choice(["memory", "memory", "constraint"])
        return tag if not kind or tag.endswith(kind) else f"{tag}-{kind}", ""

    def roll_back(self) -> Move:
        if self._project.is_stack and self._rng.random() < 0.8:
            flag = self._rng.choice(["", "", "", "", "--keep-env", "--to 1"])
            return _typed(f"stack rollback --accept-losses {flag} {STACK}")
        flag = self._rng.choice(["", "", "", "", "--to 1"])
        return _typed(f"service rollback {flag} {self._name(self._server())}")

    def refresh(self) -> Move:
        server = self._server()
        push = f"push {server.repository}:2 as {server.repository}:1"
        choices = [f"service refresh {self._name(server)}"]
        choices += [f"stack deploy {STACK}"] * self._project.is_stack
        return _typed(self._rng.choice(choices), after=[push] if server.key == "web" else [])

    # Other changes of services and stacks

    def scale(self) -> Move:
        server = self._server()
        replicas = self._rng.choice([0, 1, 1, 1, 1, 1, 2, 3, 4])
        move = _typed(f"service scale {self._name(server)}={replicas}")
        if replicas >= (server.replicas or 0):
            return move
        return _undone_by(move, f"service scale {self._name(server)}={server.replicas}")

    def change_service(self) -> Move:
        name = self._name(self._server())
        choices = [
            f"service update --force {name}",
            f"service update --env-add A={self._word()} {name}",
            f"service update --label-add note={self._word()} {name}",
            f"service rebalance --force {name}",
        ]
        if self._project.is_stack:
            choices += [f"stack {verb} {self._some()}" for verb in ("restart", "kill", "deploy")]
        return _typed(self._rng.choice(choices))

    def come_and_go(self) -> Move:
        name = f"extra{next(self._numbers)}"
        move = _typed(f"service create --name {name} --replicas {self._rng.randint(1, 3)} api:1")
        return _undone_by(move, f"service rm {name}")

    def rotate(self) -> Move:
        kind = self._rng.choice(["secret", "config"])
        return _typed(f"{kind} update token token", after=[f"put token: {self._word()}"])

    def set_variable(self) -> Move:
        if self._rng.random() < 0.15:
            return _typed(f"stack env unset --accept-losses {STACK} KEY")
        return _typed(f"stack env set {STACK} KEY={self._word()}")

    def stop(self) -> Move:
        target = self._some()
        verb = self._rng.choice(["start", "up", "release"])
        move = _typed(f"stack stop {target}")
        if verb == "release":  # a deployment starts its services
            return dataclasses.replace(move, closer=self.release())
        return _undone_by(move, f"stack {verb} {target}")

    def down(self) -> Move:
        return _undone_by(_typed(f"stack down {STACK}"), f"stack up {STACK}")

    def take_detour(self) -> Move:
        """Go the long way to what nothing, or one deployment, would have brought."""
        keys = list(self._project.compose_file()["services"])
        lines = self._rng.choice(
            [
                [
                    f"stack {verb} {target}"
                    for target in [self._some()]
                    for verb in ("stop", "start")
                ],
                [f"stack {verb} {STACK}" for verb in ("down", "up")],
                [f"stack deploy {STACK} {key}" for key in self._rng.sample(keys, len(keys))],
            ]
        )
        edits = [] if "stop" in lines[0] else self._edit_project(["web", "api"])
        moves = [*(Move([edit]) for edit in edits), *map(_typed, lines)]
        return dataclasses.replace(moves[0], followers=moves[1:])

    def maintenance(self) -> Move:
        move = _typed("route maintenance on web.example.com")
        return _undone_by(move, "route maintenance off web.example.com")

    def write(self) -> Move:
        files = self._project.data_files()
        word = self._word()
        names = {self._project.name(key): path for key, path in files.items()}
        return Move([f"write {name} {path}: {word}" for name, path in names.items()])

    # Nodes

    def drain(self) -> Move:
        machine = self._machine()
        drains = ["drain --wait", "drain --wait", "drain", "update --availability drain"]
        drain = self._rng.choice([*drains, "update --availability pause"])
        return _undone_by(_typed(f"node {drain} {machine}"), f"node activate {machine}")

    def move_volumes(self) -> Move:
        machine = self._machine()
        if self._rng.random() < 0.2:
            return _typed(f"volume move {self._project.name('uploads')} {machine}")
        move = _typed(f"node drain --move-volumes {machine}")
        return _undone_by(move, f"node activate {machine}")

    def move_label(self) -> Move:
        machine = self._machine()
        move = _typed(f"node update --label-rm {NODE_LABEL.partition('=')[0]} {machine}")
        return _undone_by(move, f"node update --label-add {NODE_LABEL} {machine}")

    def change_role(self) -> Move:
        machine = self._rng.choice([name for name in self._machines if name != "m1"])
        verbs = ("demote", "promote") if machine.startswith("m") else ("promote", "demote")
        return _undone_by(_typed(f"node {verbs[0]} {machine}"), f"node {verbs[1]} {machine}")

    def join_or_leave(self) -> Move:
        workers = [name for name in self._machines if name.startswith("w")]
        if len(workers) < 2 or (len(self._machines) < 4 and self._coin()):
            machine = f"w{len(workers) + len(self._left) + 1}"
            self._machines.append(machine)
            return _undone_by(Move([f"join {machine}"]), f"node rebalance {machine}")
        machine = self._rng.choice(workers)
        self._machines.remove(machine)
        self._left.append(machine)
        return _undone_by(Move([f"on {machine}: shoal swarm leave"]), f"node rm {machine}")

    # Faults

    def crash(self) -> Move:
        keys = [server.key for server in self._project.servers] * 3
        keys += self._project.data_files()
        keys += ["vpn", "agent"] if "sidecar" in self._project.shapes else []
        return Move([f"crash {self._project.name(self._rng.choice(keys))}"])

    def reboot(self) -> Move:
        return self._fault(*[("power-off", 8)] * 4, ("shut-down", 20))

    def lose_node(self) -> Move:
        return self._fault(("power-off", 70), ("shut-down", 70), ("cut-off", 40))

    def hang(self) -> Move:
        return self._fault(("freeze", 80), ("freeze", 45), ("freeze", 20))

    def hiccup(self) -> Move:
        return self._fault(("cut-off", 3), ("cut-off", 8), ("stop-daemon", 8), ("kill-daemon", 2))

    def _fault(self, *kinds: tuple[str, int]) -> Move:
        verb, lasts_s = self._rng.choice(kinds)
        machines = self._first_machines
        if "m2" not in machines and self._rng.random() < 0.93:
            machines = machines[1:]  # without its only manager, a cluster decides nothing
        # The tasks of a daemon that hangs go on, so it matters most as a bystander.
        bystanders = [name for name in machines if name != self._project.first_machine]
        is_bystander = verb == "freeze" and bystanders and self._rng.random() < 0.7
        machine = self._rng.choice(bystanders) if is_bystander else self._aimed(machines)
        return Move([f"{verb} {machine}"], (lasts_s, f"{REPAIR_OF[verb]} {machine}"), machine)

    def _server(self) -> Server:
        return self._rng.choice([self._project.servers[0], *self._project.servers])

    def _name(self, server: Server) -> str:
        return self._project.name(server.key)

    def _some(self) -> str:
        """Return the stack's name, at times with one of its services."""
        return f"{STACK} {self._server().key}" if self._rng.random() < 0.25 else STACK

    def _machine(self) -> str:
        return self._aimed(self._machines)

    def _aimed(self, machines: Sequence[str]) -> str:
        """Prefer the machine of the first replica, because most others have nothing to lose."""
        first = self._project.first_machine
        return first if first in machines and self._coin() else self._rng.choice(machines)

    def _word(self) -> str:
        return f"v{next(self._numbers)}"

    def _coin(self) -> bool:
        return self._rng.random() < 0.5


class Kind(NamedTuple):
    draw: Callable[[Moves], Move]
    weight: float  # how often a seed switches it on
    shapes: tuple[str, ...] = ()  # which it needs; some exist only for that


PROJECT_FILES = ("key", "app.conf", "web.env")
COMMANDS = (
    Kind(Moves.release_one, 7, ("stack", "api")),
    Kind(Moves.roll_back, 5),
    Kind(Moves.refresh, 0.4),
    Kind(Moves.scale, 5, ("replicas",)),
    Kind(Moves.crash, 2.5, ("neighbour",)),
    Kind(Moves.change_service, 1.5),
    Kind(Moves.come_and_go, 0.3),
    Kind(Moves.rotate, 0.5, ("secret",)),
    Kind(Moves.set_variable, 1.5, ("stack", "variables")),
    Kind(Moves.stop, 7, ("stack",)),
    Kind(Moves.down, 1.2, ("stack",)),
    Kind(Moves.take_detour, 1, ("stack", "api", "variables", "project-files", "database")),
    Kind(Moves.maintenance, 0.2, ("route",)),
    Kind(Moves.drain, 4),
    Kind(Moves.move_volumes, 3, ("volume",)),
    Kind(Moves.move_label, 0.6, ("labelled",)),
    Kind(Moves.change_role, 0.3),
    Kind(Moves.join_or_leave, 0.6),
)
FAULTS = (
    Kind(Moves.crash, 2, ("neighbour",)),
    Kind(Moves.reboot, 7, ("slow",)),
    Kind(Moves.lose_node, 6),
    Kind(Moves.hang, 3, ("bystander",)),
    Kind(Moves.hiccup, 1),
)


def _typed(line: str, after: Sequence[str] = ()) -> Move:
    return Move([*after, " ".join(["shoal", *line.split()])])


def _undone_by(move: Move, line: str) -> Move:
    return dataclasses.replace(move, closer=_typed(line))


def _set(key: str, path: str, value: str) -> str:
    return f"set compose.yaml: services.{key}.{path} = {value}"
