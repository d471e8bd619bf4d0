"""Takes PostgreSQL's machine away under writes, and recovers it from a laptop with one command.

Each row has a lab of its own, with sshd. Writers enter at two machines, as visitors would.
"""

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from bench.faults.orders import PERIOD_S, Orders, Write, longest_gap
from bench.faults.stacks import archives
from bench.small import stacks
from lab.api import wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.lab.laptop_shell import LaptopShell

WRITES_S = 3.0  # before the fault, and after the recovery
# The commands of docs/guides/lost-machine.md
_RESCUE = """old="shoal -H ssh://root@{ip}"
$old run -d --name old -v shop_data:/var/lib/postgresql/data postgres:17
timeout 60 sh -c "until $old exec old pg_isready; do sleep 0.5; done"
$old exec old pg_dump -U postgres --data-only --inserts --on-conflict-do-nothing -t orders >rows.sql
shoal service exec -i shop_db psql -U postgres -v ON_ERROR_STOP=1 -1 <rows.sql
$old stop old
$old rm old
shoal volume forget --from {name} shop_data
"""


class Row(NamedTuple):
    title: str
    is_cut_off: bool  # False: the machine loses its power


ROWS = {
    "database-dies": Row("the database's machine loses its power", is_cut_off=False),
    "database-cut": Row("the database's machine is cut off, but not from users", is_cut_off=True),
}


@dataclass
class Result:
    writes: list[Write] = field(default_factory=list)
    backup_at: float = 0.0  # when the backup began
    stored: set[int] = field(default_factory=set)  # after the recovery
    rescued: set[int] | None = None  # after the guide's commands; None: the machine is dead
    output: str = ""  # of `why` and the command

    @property
    def lost(self) -> list[Write]:
        return [write for write in self.writes if write.id not in self.stored]

    @property
    def gap_s(self) -> float:
        return longest_gap(write.at for write in self.writes)

    def broken(self) -> Iterator[str]:
        first = self.writes[0].server
        restored_at = min(write.at for write in self.writes if write.server != first)
        if late := [w for w in self.writes if w.server == first and w.at > restored_at]:
            yield f"two writers: the old database took {len(late)} rows after the restore"
        if wrong := [w for w in self.lost if w.server != first or w.at < self.backup_at]:
            yield f"{len(wrong)} rows from before the backup or after the restore are lost"
        if self.rescued is not None and not self.rescued >= {write.id for write in self.writes}:
            yield "the guide's commands did not bring all rows back"


def play(cluster: Cluster, row: Row, *, has_caches: bool = False) -> Result:
    """Play a row on a cluster that has no machines yet. Raises LabError.

    `has_caches`: the services also have volumes that need no backup.
    """
    shell = LaptopShell(cluster)
    manager, home, third = cluster.machines
    _deploy(shell, has_caches=has_caches)
    repository = cluster.directory / "repository"
    repository.mkdir(exist_ok=True)
    orders = Orders(cluster)
    orders.create(home)
    result = Result(orders.writes)
    with orders.keep_writing((manager, home)):
        wait_until(lambda: bool(result.writes), "a row is written", 60, PERIOD_S)
        result.backup_at = time.monotonic()
        _run(shell, f"shoal backup enable {repository} --kit kit")
        time.sleep(WRITES_S)
        if row.is_cut_off:
            home.cut_path(manager)
            home.cut_path(third)
        else:
            home.kill()
        offer = f"shoal node recover {home.name}"
        wait_until(lambda: offer in _problems(shell), "`why` offers the command", 60, 1)
        result.output = _run(shell, f"{offer} --yes" + " --machine-is-off" * (not row.is_cut_off))
        _wait_new_server(result.writes)
        time.sleep(WRITES_S)
    result.stored = orders.stored(manager)
    result.output += _run(shell, "shoal why")
    if row.is_cut_off:
        home.heal()
        cluster.wait_ready(3)
        _run(shell, _RESCUE.format(ip=home.ip, name=home.name))
        result.rescued = orders.stored(manager)
    return result


def _deploy(shell: LaptopShell, *, has_caches: bool) -> None:
    """Deploy the shop of `bench.small`, with its database on the second machine."""
    cluster = shell.cluster
    cluster.load(*archives())
    project = stacks.shop(shell.home)
    project["services"]["web"]["deploy"] = {"labels": {"shoal.route": "shop.test:8000"}}
    if has_caches:
        # One cache is beside the database's files and an empty volume; the other one is alone.
        project["services"]["db"]["volumes"] += ["cache:/cache", "uploads:/uploads"]
        project["services"]["web"]["volumes"] = ["pages:/pages"]
        no_backup = {"labels": {"shoal.backup": "off"}}
        project["volumes"] |= {"uploads": {}, "cache": no_backup, "pages": no_backup}
    (shell.home / "compose.yaml").write_text(json.dumps(project))
    _run(shell, "for node in m1 m3; do shoal node update --availability pause $node; done")
    _run(shell, "shoal stack deploy --resolve-image never shop; shoal node activate m1 m3")


def _run(shell: LaptopShell, script: str) -> str:
    process = shell.start(script)
    output = process.communicate()[0]
    if process.returncode:
        raise LabError(f"`{script}` failed: {output}")
    return output


def _problems(shell: LaptopShell) -> str:
    return str(shell.cluster.machines[0].api.get("/shoal/problems"))


def _wait_new_server(writes: list[Write]) -> None:
    def has_written() -> bool:
        return any(write.server != writes[0].server for write in writes)

    wait_until(has_written, "the restored database takes a row", 60, PERIOD_S)
