"""A case is a line of steps, such as `db:300 site:70:0 spike:400:4 crash`. Sizes are in MiB.

The site runs on m1, with its neighbors. In a case with `dead-node`, it begins on m2.
"""

from typing import NamedTuple

MEMORY_MB = 1024
DISK_MB = 20 * 1024

# The names of each step's numbers
STEPS = {
    "site": ("size", "first start"),  # deploy it; only its very first start takes the second size
    "db": ("size",),  # deploy a stateful neighbor
    "worker": ("size",),  # deploy a stateless neighbor
    "spike": ("more", "seconds"),  # a request to the site takes more memory for a while
    "grow": ("more",),  # the site takes more memory, and keeps it
    "query": ("neighbor", "site"),  # the neighbor takes and frees memory, and then the site does
    "old-data": ("free",),  # files of the host leave this much of m1's disk
    "upload": ("size",),  # photos go to the site's volume
    "cache": ("size",),  # many files go to a cache among the site's own files
    "embedded": ("size",),  # a database file among the site's own files grows
    "export": ("size",),  # the site writes a file to /tmp, and deletes it
    "job": ("size", "dump"),  # a scheduled job runs, and writes a dump to its volume
    "crash": (),  # the site exits
    "release": (),  # the site gets a new image, and the new task starts first
    "dead-node": (),  # m2 loses its power
}
NEIGHBORS = ("db", "worker")


class Step(NamedTuple):
    kind: str
    numbers: tuple[int, ...] = ()

    def __str__(self) -> str:
        return ":".join([self.kind, *map(str, self.numbers)])


class Case(NamedTuple):
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        return " ".join(map(str, self.steps))

    def find(self, *kinds: str) -> Step | None:
        """Return the first step of one of these kinds."""
        return next((step for step in self.steps if step.kind in kinds), None)

    @property
    def machines(self) -> int:
        return 2 if self.find("dead-node") else 1

    @property
    def has_volume(self) -> bool:
        """Whether the site has a volume: for uploads, or to remember its first start."""
        site = self.find("site")
        return bool(self.find("upload") or (site and site.numbers[1]))


def parse(text: str) -> Case:
    """Return the case that prints as `text`. Raises ValueError."""
    case = Case(tuple(map(_parse_step, text.split())))
    earlier: set[str] = set()
    for step in case.steps:
        if step.kind in earlier and step.kind in ("site", "old-data", "dead-node", *NEIGHBORS):
            raise ValueError(f"{step}: a case can have this step only once")
        if "site" not in earlier and step.kind not in ("site", "old-data", "job", *NEIGHBORS):
            raise ValueError(f"{step}: the step `site` has to come before it")
        if step.kind == "query" and earlier.isdisjoint(NEIGHBORS):
            raise ValueError(f"{step}: the step `db` or `worker` has to come before it")
        earlier.add(step.kind)
    if "site" not in earlier:
        raise ValueError("a case needs the step `site`")
    if case.has_volume and case.machines > 1:
        raise ValueError("dead-node: with uploads or a first start, the site cannot leave its node")
    return case


def _parse_step(word: str) -> Step:
    kind, *numbers = word.split(":")
    if kind not in STEPS:
        raise ValueError(f"{word}: no such step; there are: {', '.join(STEPS)}")
    if len(numbers) != len(STEPS[kind]) or not all(map(str.isdecimal, numbers)):
        raise ValueError(f"{word}: write it as {':'.join([kind, *map(str.upper, STEPS[kind])])}")
    return Step(kind, tuple(map(int, numbers)))
