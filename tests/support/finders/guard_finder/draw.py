"""Draws cases that fit the machines, so that they work without the guards.

Sizes are shares of what is free at that moment, mostly large ones: guards keep still anyway on a
machine that is half empty.
"""

import random

from tests.support.finders.guard_finder.case import NEIGHBORS, Case, Step

# What tasks get of a machine. The daemon and the proxy take about 110 MiB. Some 60 stay free,
# because a guard may act when the machine is about to stall.
ROOM_MB = 850
TASK_MB = 10  # the interpreter and the shim
# A runaway writes at least RUNAWAY_MB within minutes, and several times what it leaves.
RUNAWAY_MB = 256
WRITES_MB = 280
_LEAST_MB = 20


def draw(seed: int) -> Case:
    return _Story(random.Random(seed)).tell()


class _Story:
    """A stack is deployed and used, something happens to the site, and it is used again."""

    def __init__(self, dice: random.Random) -> None:
        self._dice = dice
        self._steps: list[Step] = []
        self._event = dice.choice(("crash", "release", "dead-node") * 3 + ("",))
        self._is_away = self._event == "dead-node"  # the site runs on m2
        self._site = dice.choice((20, 50, 70, 130, 200))
        self._grown = 0
        self._neighbor = 0  # with its overhead
        self._writes_left = WRITES_MB

    def tell(self) -> Case:
        dice = self._dice
        is_about_disk = dice.random() < 0.4
        may_install = not is_about_disk and not self._is_away
        installs = may_install and dice.random() < 0.4
        if not installs and dice.random() < 0.7:
            self._add_neighbor()
        first_start = self._site + self._share(self._free_for_site()) if installs else 0
        self._add("site", self._site, first_start)
        if installs:
            self._add_neighbor()
        if is_about_disk:
            self._add_old_data()
        use = self._use_disk if is_about_disk else self._use_memory
        for _ in range(dice.randint(0, 1) if installs and self._event else dice.randint(1, 2)):
            use()
        if self._event:
            self._add_event()
            dice.choice((use, use, self._use_disk, self._use_memory))()
        return Case(tuple(self._steps))

    def _add(self, kind: str, *numbers: int) -> None:
        self._steps.append(Step(kind, numbers))

    def _share(self, free: int) -> int:
        share = self._dice.choice((1, self._dice.uniform(0.7, 1), self._dice.uniform(0.4, 1)))
        return int(free * share) // 5 * 5

    def _free_for_site(self) -> int:
        neighbor = 0 if self._is_away else self._neighbor
        return ROOM_MB - neighbor - self._site - self._grown - TASK_MB

    def _free_on_first(self) -> int:
        return ROOM_MB - self._neighbor if self._is_away else self._free_for_site()

    def _add_neighbor(self) -> None:
        copies = 2 if self._event == "release" else 1
        free = ROOM_MB - copies * (self._site + TASK_MB) - TASK_MB - _LEAST_MB
        size = self._share(free) if self._dice.random() < 0.6 else self._dice.choice((30, 100))
        self._neighbor = size + TASK_MB
        self._add(self._dice.choice(("db", "db", "worker")), size)

    def _add_old_data(self) -> None:
        free = self._dice.choice((450, 200, 850, 900, 950, 1000, 1050, 1100, 1800))
        self._writes_left = min(WRITES_MB, free if free < RUNAWAY_MB else free // 3)
        self._add("old-data", free)

    def _add_event(self) -> None:
        self._add(self._event)
        self._grown = 0
        self._is_away = False

    def _use_memory(self) -> None:
        dice = self._dice
        free = self._free_for_site()
        kinds = ["spike"] * 3
        if Case(tuple(self._steps)).find(*NEIGHBORS):
            kinds += ["query", "query"]
        if self._free_on_first() >= _LEAST_MB + TASK_MB:
            kinds.append("job")
        spare = free
        if self._event == "release":
            # By design, a release stops first unless two copies of the present size fit.
            spare = (free - self._site - self._grown - TASK_MB) // 2
        if spare >= _LEAST_MB:
            kinds.append("grow")
        match dice.choice(kinds):
            case "spike":
                self._add("spike", self._share(free), dice.choice((0, 4, 4)))
            case "query":
                self._add("query", self._share(self._free_on_first()), self._share(free))
            case "job":
                self._add("job", self._share(self._free_on_first() - TASK_MB), 0)
            case "grow":
                more = self._share(spare)
                self._grown += more
                self._add("grow", more)

    def _use_disk(self) -> None:
        kinds = ["cache", "embedded", "embedded", "export"]
        if self._event != "dead-node":
            kinds += ["upload", "upload"]
        if self._free_on_first() >= _LEAST_MB + TASK_MB:
            kinds.append("job")
        kind = self._dice.choice(kinds)
        size = int(self._writes_left * self._dice.uniform(0.5, 0.8)) // 5 * 5
        self._writes_left -= size
        if self._steps[-1].kind == "old-data" and kind in ("upload", "embedded"):
            # The site had data before the disk got full.
            self._steps.insert(-1, Step(kind, (_LEAST_MB,)))
            size -= _LEAST_MB
        if kind == "job":
            self._add(kind, _LEAST_MB, size)
        else:
            self._add(kind, size)
