"""Draws sequences of steps. `user.py` says what they mean."""

import random
from collections.abc import Callable

from tests.support.finders.arguments import FIRST_SIDECAR_SEED

STEPS = 25
# The services of a stack, and the volumes that they begin with
STACKS = (
    (("db",), ("data",)),
    (("db",), ("data",)),
    (("db", "report"), ("data",)),
    (("pg",), ("rows", "rows2")),
    (("web",), ("uploads",)),
    (("web", "worker"), ("uploads",)),
    (("db", "worker"), ("data", "uploads")),
    (("queue",), ("part-1", "part-2")),
    (("files",), ("/srv/files",)),
)
SIDECAR_STACKS = ((("db", "agent"), ("data", "uploads")),)
LABELS = ("", "", "home", "home", "anywhere", "per-node", "shared")
PAUSES = ("0.01", "0.15", "0.3", "1", "2.5", "2.65", "6", "10")


class _Draw:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.services, self.volumes = self.rng.choice(
            SIDECAR_STACKS if seed >= FIRST_SIDECAR_SEED else STACKS
        )
        self.edits = 0

    def pick(self, *choices: str) -> str:
        return self.rng.choice(choices)

    def service(self) -> str:
        return self.pick(*self.services)

    def volume(self) -> str:
        return self.pick(*self.volumes)

    def machine(self) -> str:
        return self.pick(f"@{self.volume()}", f"@{self.volume()}", self.other())

    def other(self) -> str:
        return f"@{self.volume()}+{self.pick('1', '2')}"

    def edit(self, service: str) -> str:
        self.edits += 1
        own = {"db": "data", "report": "data:ro", "queue": "part-N", "files": "/srv/files"}
        first = self.volume() if service == "pg" else own.get(service, "uploads")
        return self.pick(
            f"env={self.edits}",
            f"replicas={self.pick('1', '1', '2', '2', '3', '0', 'global')}",
            f"replicas={self.pick('1', '2')}",
            f"name={self.pick(service, f'{service}2', f'{service}2')}",
            f"on={self.pick('', self.machine(), self.machine(), f'!{self.machine()}')}",
            f"label={self.pick(*LABELS)}",
            self.pick(
                f"most={self.pick('', '1')}",
                f"mounts={self.pick(first, f'{first},logs', 'logs')}",
                "drop",
            ),
        )

    def deploy(self) -> str:
        service = self.service()
        how = self.pick("", "", " --no-prune", " --docker")
        return f"deploy{how} {service} {self.edit(service)}"

    def first(self) -> str:
        edits = (self.pick("", "", self.edit(service)) for service in self.services)
        parts = (f"{s} {e}".strip() for s, e in zip(self.services, edits, strict=True))
        return f"deploy{self.pick('', ' --docker')} {' '.join(parts)}"

    def kinds(self) -> list[tuple[int, Callable[[], str]]]:
        return [
            (12, self.deploy),
            (2, lambda: "deploy"),
            (1, lambda: "second-stack"),
            (6 * ("pg" in self.services), self.change_volume),
            (5, lambda: f"scale {self.service()} {self.pick('0', '1', '1', '2', '3')}"),
            (2, lambda: f"restart {self.service()}"),
            (2, lambda: self.pick(f"rollback {self.service()}", "stack-rollback")),
            (2, lambda: self.pick(f"rm {self.service()}", "stack-rm", "rm-renamed")),
            (2, lambda: f"back-up {self.service()}" if "db" in self.services else "remedy"),
            (3, self.restore),
            (5, lambda: f"move {self.volume()} {self.other()}"),
            (2, lambda: f"set-home {self.volume()} {self.machine()}"),
            (2, lambda: "undo"),
            (1, lambda: f"forget {self.volume()}"),
            (2, lambda: f"volume-rm {self.volume()} {self.machine()}"),
            (2, lambda: f"volume-rm --node {self.volume()} {self.machine()}"),
            (1, lambda: self.pick(f"volume-rm --all-nodes {self.volume()}", "stack-rm --volumes")),
            (1, lambda: f"rm-set-aside {self.other()}"),
            (3, lambda: f"drain {self.machine()}"),
            (2, lambda: f"activate {self.machine()}"),
            (4, lambda: f"prune {self.machine()}"),
            (2, lambda: f"join-again {self.machine()}"),
            (1, lambda: self.pick(f"node-rm {self.machine()}", "rm-down-nodes")),
            (5, lambda: f"{self.pick('away', 'off')} {self.machine()}"),
            (5, lambda: f"back {self.pick('m1', 'm2', 'm3', self.machine())}"),
            (1, lambda: f"lose-disk {self.machine()}"),
            (1, lambda: f"late {self.machine()}"),
            (2, lambda: "elect"),
            (2, lambda: "swarm-backup"),
            (2, lambda: "swarm-restore"),
            (6, lambda: "remedy"),
        ]

    def change_volume(self) -> str:
        """Give the database another volume, perhaps one that a second server has filled."""
        volume = self.volume()
        steps = self.pick(
            f"deploy pg mounts={volume}",
            f"deploy new mounts={volume}; deploy new drop pg mounts={volume}",
        )
        return steps + self.pick("", "; stack-rollback", "; stack-rollback", "; rollback pg")

    def restore(self) -> str:
        if "db" not in self.services:
            return self.deploy()
        to = self.pick("", self.other(), self.other(), "recover", "recover")
        return "recover @data" if to == "recover" else f"restore db {to}".strip()


def sequence(seed: int) -> list[str]:
    """Return the steps of one seed.

    Each seed leaves out some kinds of steps and favours others, so that rare pairs meet.
    """
    draw = _Draw(seed)
    rng, kinds = draw.rng, draw.kinds()
    weights = [weight * rng.choice((0, 1, 1, 3)) for weight, _ in kinds]
    hurry = rng.choice((0, 0.2, 0.5))
    steps = [draw.first(), *["swarm-backup"] * rng.randrange(2)]
    for _, kind in rng.choices(kinds, weights, k=STEPS - len(steps)):
        *first, step = kind().split("; ")
        steps += first
        if step.startswith("recover") and rng.random() < 0.8:  # or it would hardly ever go ahead
            steps += ["back-up db", f"{draw.pick('away', 'off')} @data"]
        is_hurried = step != "remedy" and rng.random() < hurry
        steps.append(f"{step} ~{rng.choice(PAUSES)}" if is_hurried else step)
    return steps
