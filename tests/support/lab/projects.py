"""Two projects with a database and a migration, with the changes that their developers make."""

import abc
import json
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from lab import images, stand_ins
from lab.images import File
from tests.support.lab.shop import COMPOSE_FILE, item
from tests.support.paths import ROOT

GITEA = Path(sys.executable).with_name("gitea")  # from tests/support/install/gitea.sh

# Takes a path and, for PUT, a body. Returns the page, or raises LabError.
Ask = Callable[..., str]


class Project(abc.ABC):
    """A copy of a project in `directory`. Its pages show the version that `set_version` gave."""

    name: str
    source: Path
    files: tuple[str, ...] = ("compose.yaml",)
    app: str  # the service that runs the code, and waits for the migration
    killed: tuple[str, ...]  # the services that lose a task
    migration_error: str
    crash_error: str

    def __init__(self, directory: Path) -> None:
        self.directory = Path(shutil.copytree(self.source, directory / self.name))
        self.host = f"{self.name}.test"
        self.variables: dict[str, str] = {}

    def edit(self, file: str, pattern: str, replacement: str) -> None:
        path = self.directory / file
        text, count = re.subn(pattern, replacement, path.read_text())
        assert count == 1, f"{file} has {pattern} {count} times"
        path.write_text(text)

    @abc.abstractmethod
    def set_version(self, version: int) -> None:
        """Change one line."""

    @abc.abstractmethod
    def visit(self, ask: Ask, number: int) -> int:
        """Send a visitor's requests, which need the database. Return the version that answered."""

    @abc.abstractmethod
    def improve(self) -> None: ...

    @abc.abstractmethod
    def break_migration(self) -> None: ...

    @abc.abstractmethod
    def mend_migration(self) -> None: ...

    @abc.abstractmethod
    def break_start(self) -> None: ...


class Shop(Project):
    name = "shop"
    source = COMPOSE_FILE.parent
    files = ("compose.yaml", "https.yaml")
    app = "app"
    killed = ("web", "worker")
    migration_error = 'relation "order_items" does not exist'
    crash_error = "No module named 'payments'"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.variables = {"SHOP_HOST": self.host}

    def set_version(self, version: int) -> None:
        self.edit("app/shop.py", r'\{"release": .*\}', f'{{"release": "{version}"}}')

    def visit(self, ask: Ask, number: int) -> int:
        ask(f"/orders/{number}", item(number))
        return int(json.loads(ask("/"))["release"])

    def improve(self) -> None:
        """Orders fail if the new code comes before its migration, which takes its time."""
        column = "ALTER TABLE orders ADD COLUMN channel text"
        self._migration("003_channel").write_text(f"SELECT pg_sleep(3); {column};")
        insert = r"\(id, item\) VALUES \(\$1, \$2\)"
        self.edit("app/shop.py", insert, "(id, item, channel) VALUES ($1, $2, 'web')")

    def break_migration(self) -> None:
        self._migration("004_price").write_text("ALTER TABLE order_items ADD COLUMN price int;")

    def mend_migration(self) -> None:
        self.edit("app/migrations/004_price.sql", "order_items", "orders")

    def break_start(self) -> None:
        self.edit("app/shop.py", "import os\n", "import os\nimport payments\n")

    def _migration(self, name: str) -> Path:
        return self.directory / f"app/migrations/{name}.sql"


class Gitea(Project):
    """Its versions differ in their settings, which are a secret."""

    name = "gitea"
    source = ROOT / "tests/data/gitea"
    app = "web"
    killed = ("web",)
    migration_error = "password authentication failed"
    crash_error = "flag provided but not defined"

    def set_version(self, version: int) -> None:
        self.edit("app.ini", r"version \d", f"version {version}")

    def visit(self, ask: Ask, number: int) -> int:
        return int(re.findall(r"<title>.*version (\d)", ask("/explore/users"))[0])

    def improve(self) -> None:
        self.edit("app.ini", r"\[server\]", "[server]\nENABLE_GZIP = true")

    def break_migration(self) -> None:
        self.edit("app.ini", "right password", "wrong password")

    def mend_migration(self) -> None:
        self.edit("app.ini", "wrong password", "right password")

    def break_start(self) -> None:
        self.edit("compose.yaml", "  web:\n", "  web:\n    command: gitea web --prot 3000\n")


def gitea_image() -> Path:
    """Return the archive of an image with Gitea and git, which runs as the user `git`."""
    # As the public image does, it gives a new volume to that user.
    start = f"""#!/bin/sh -e
chown git:git /data
exec /usr/bin/setpriv --reuid git --regid git --clear-groups \\
    {GITEA} --config /run/secrets/app.ini "$@"
"""
    written = {
        "usr/local/bin/gitea": File(start.encode(), 0o755),
        "etc/passwd": File(f"{images.ETC['etc/passwd']}git:x:1000:1000::/data:/bin/sh\n".encode()),
        "etc/group": File(f"{images.ETC['etc/group']}git:x:1000:\n".encode()),
    }
    recipe = stand_ins.Recipe(
        name="gitea:1",
        programs=[GITEA, Path("/usr/bin/git"), Path("/usr/bin/setpriv")],
        written=written,
        directories=("data",),
        config={"Cmd": ["gitea", "web"], "Env": [images.PATH, "USER=git", "HOME=/data"]},
    )
    return stand_ins.cached(recipe, stand_ins.cache_directory())
