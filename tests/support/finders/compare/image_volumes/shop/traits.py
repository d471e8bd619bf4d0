"""Draws how a shop keeps its files, and what its images ship. Does no I/O."""

import random

from msgspec import Struct

WAL, JOURNAL, LEVELDB, MEMORY = STORES = ("sqlite-wal", "sqlite-journal", "leveldb", "memory")
# A developer's database in an image. An open one was copied while a server had it.
ABSENT, CLOSED, OPEN = "absent", "closed", "open"
VOLUME = "/data"
NEVER = 9  # a build that no case has
_SHIPPED = {(ABSENT, ABSENT): 3, (ABSENT, OPEN): 4, (CLOSED, CLOSED): 1, (CLOSED, OPEN): 2}


class Shop(Struct, frozen=True):
    """The store `MEMORY` is loaded at the start, and saved at SIGTERM."""

    store: str
    first_database: str = ABSENT  # in build 1
    later_database: str = ABSENT
    home: str = "/app"  # of the program, a page and a picture
    creates_from: int = NEVER  # the first build that makes its database without an order
    has_pid_file: bool = False

    def database(self, build: int) -> str:
        return self.first_database if build == 1 else self.later_database

    def changes_database(self, build: int) -> bool:
        """Say whether `build` does so without an order. LevelDB and a recovery write to read."""
        if build >= self.creates_from:
            return True
        if self.store == LEVELDB:
            return self.database(build) != ABSENT
        return self.store != MEMORY and self.database(build) == OPEN

    def writes(self, build: int) -> bool:
        """Say whether `build` writes more than its PID file without an order."""
        has_shared_memory = self.store == WAL and self.database(build) != ABSENT
        return has_shared_memory or self.changes_database(build)

    def image_name(self, build: int) -> str:
        return f"shop-{self.store}-{self.database(build)}-{self.home.strip('/')}:{build}"

    def command(self) -> list[str]:
        words = [f"{self.home}/shop", self.store, "serve", self.home, str(self.creates_from)]
        return [*words, "server.pid"] if self.has_pid_file else words

    def text(self) -> str:
        parts = [
            f"shop with {self.store}, its program in {self.home}",
            f"the image's database: {self.first_database}, later {self.later_database}",
        ]
        if self.creates_from != NEVER:
            parts.append(f"makes its database from build {self.creates_from} on")
        if self.has_pid_file:
            parts.append("has a PID file")
        return "; ".join(parts)


def draw(dice: random.Random) -> Shop:
    ((first, later),) = dice.choices(list(_SHIPPED), list(_SHIPPED.values()))
    return Shop(
        store=dice.choice(STORES),
        first_database=first,
        later_database=later,
        home=dice.choice(["/app", VOLUME]),
        creates_from=dice.choice([1, 2, NEVER, NEVER]),
        has_pid_file=dice.random() < 0.4,
    )
