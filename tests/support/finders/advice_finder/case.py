"""A case: the traits of a stack, its troubles in their order, and at last that of a machine."""

import random
from dataclasses import dataclass

TRAITS = {
    "backup": "the volumes have a backup, and some writes came after it",
    "cache": 'web also has a volume with shoal.backup: "off"',
    "preview": "the owner has the role deploy, for previews only",
    "second": "a good second release has come before the troubles",
    "unattended": "nobody reads the error of a failed command, so the admin begins with `why`",
    "rollback-on-failure": "releases and variables are deployed with that flag",
    "fragile": "the worker exits when it finds no database",
    "web-safe": "web and its volumes are not on the machine that gets the trouble",
    "db-safe": "nor are the database and the worker",
}
BAD_RELEASES = {
    "crash": "web exits at its start",
    "errors": "web answers with 500",
    "undone": "like crash, and the service rolls itself back",
    "worker-crash": "the worker exits at its start",
    "late-crash": "the worker begins to crash after the command has ended",
    "no-image": "the worker's image does not exist",
    "low-limit": "the worker needs more memory than its limit",
}
BAD_VARIABLES = {
    "variable": "`stack env set` gives a value with which the worker exits",
    "late-variable": "the same, but only after the command has ended",
}
MISHAPS = {
    "db-pause": "the database refuses work, until the worker has crashed four times",
    "db-crashes": "the database crashes for a while, and the worker with it",
    "constraint": "`service update` lets the worker need a label that no node has",
    "hand-edit": "`service update` lets the worker exit at its start",
    "maintenance": "somebody has left the maintenance page on",
}
PASSING_MISHAPS = ("db-pause", "db-crashes")  # they end without an admin
MACHINE_TROUBLES = {
    "reboot": "it comes back by itself",
    "off": "it can be started",
    "dead": "it cannot",
    "cut": "it runs without its network",
    "drained": "somebody has drained it",
    "full-disk": "files that are not Shoal's have filled its disk",
}
STACK_TROUBLES = BAD_RELEASES | BAD_VARIABLES | MISHAPS
# The troubles that are caused through the site come while it still answers.
_TURNS = {"db-pause": -3, "late-crash": -2, "late-variable": -2, "db-crashes": -1, "maintenance": 1}
SEEDS_PER_LAB = 20
# What consecutive labs have, since a lab costs more than its stacks
_LABS = (
    "",
    "off",
    "dead",
    "",
    "reboot",
    "backup dead",
    "full-disk",
    "drained",
    "cut",
    "",
)
# The first 40 seeds would reach only two labs.
DEFAULT_SEEDS = [lab * SEEDS_PER_LAB + offset for lab in range(len(_LABS)) for offset in range(4)]


@dataclass(frozen=True)
class Case:
    traits: frozenset[str]
    troubles: tuple[str, ...]  # of the stack
    machine: str = ""

    def __str__(self) -> str:
        traits = (trait for trait in TRAITS if trait in self.traits)
        return " ".join((*traits, *self.troubles, self.machine)).strip()

    def has(self, trait: str) -> bool:
        assert trait in TRAITS, trait
        return trait in self.traits

    @property
    def lab(self) -> tuple[str, bool]:
        """What all cases on one lab have in common."""
        return self.machine, self.has("backup")


def parse(text: str) -> Case:
    """Return the case that `str` writes as `text`. Raises ValueError."""
    words = text.split()
    known = TRAITS | STACK_TROUBLES | MACHINE_TROUBLES
    for word in words:
        if word not in known:
            raise ValueError(f"{word!r} is no part of a case; there are: {', '.join(known)}")
    machines = [word for word in words if word in MACHINE_TROUBLES]
    if len(machines) > 1:
        raise ValueError(f"{' and '.join(machines)}: give one trouble of a machine")
    troubles = tuple(word for word in words if word in STACK_TROUBLES)
    return Case(frozenset(words).intersection(TRAITS), troubles, "".join(machines))


def draw(seed: int) -> Case:
    dice = random.Random(seed)
    shared = _LABS[seed // SEEDS_PER_LAB % len(_LABS)]
    shares = {"cache": 0.4, "preview": 0.25, "second": 0.4, "unattended": 0.5}
    shares |= {"rollback-on-failure": 0.2, "fragile": 0.2}
    words = [trait for trait, share in shares.items() if dice.random() < share]
    if shared:
        words.append(dice.choice(("", "", "web-safe", "db-safe")))
        count = dice.choice((0, 1))
    else:
        count = dice.choice((1, 2))
    troubles = dice.sample(list(STACK_TROUBLES), count)
    troubles.sort(key=lambda trouble: _TURNS.get(trouble, 0))
    return parse(" ".join((*words, *troubles, shared)))
