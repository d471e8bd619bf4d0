"""Watches a site from outside during a row: as a visitor, as a writer, and as an operator."""

import collections
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from bench.small.kills import Kills
from bench.small.postgres import Session
from bench.small.promises import BUILD, Record, Series
from bench.small.site import Site
from lab.machine import Machine
from lab.namespaces import LabError
from lab.routes import Client

PERIOD_S = 0.2
_ID_LENGTH = 64
# Each commit needs new blocks and an inode. The checkpointer is new after a crash recovery, too.
_COMMIT = """INSERT INTO notes VALUES (repeat('x', 20000));
CREATE TEMPORARY TABLE sorted (number int) ON COMMIT DROP;
SELECT backend_start FROM pg_stat_activity WHERE backend_type = 'checkpointer'"""


class _Probes:
    def __init__(self, site: Site, record: Record) -> None:
        self._site = site
        self._record = record
        self._session: Session | None = None
        self._checkpointers: set[str] = set()
        self._names: dict[str, str] = {}  # by the id of the container

    def commit(self) -> None:
        try:
            self._session = self._session or self._site.connect()
            self._checkpointers.add(self._session.query(_COMMIT))
        except (OSError, LabError):
            self.close()
            raise
        self._record.database_restarts = len(self._checkpointers) - 1

    def visit(self) -> None:
        if (answer := self._site.ask("shop")).status != 200:
            raise LabError(f"status {answer.status}" if answer.status else answer.text)

    def ask_proxy(self) -> None:
        answer = Client(self._site.cluster, self._site.home.ip).get("no-route.test")
        if not answer.status:
            raise LabError(answer.text)

    def ask_daemon(self) -> None:
        self._note_containers(self._site.home)
        if self._site.is_shoal:
            self._record.leaders.add(self._site.cluster.leader().name)

    def name_victims(self, kills: Kills) -> collections.Counter[str]:
        for machine in self._site.cluster.machines:
            with contextlib.suppress(LabError):  # a row may have switched it off
                self._note_containers(machine)
        victims = collections.Counter[str]()
        for cgroup, count in kills.by_cgroup().items():
            # A container that no list has shown was removed at once, as those of builds are.
            unlisted = BUILD if len(cgroup) == _ID_LENGTH else f"the cgroup {cgroup}"
            victims[self._names.get(cgroup, unlisted)] += count
        return victims

    def finish(self) -> None:
        """Count a restart that has not ended yet."""
        try:
            with contextlib.closing(self._site.connect()):
                pass
        except (OSError, LabError):
            self._record.database_restarts += 1
        self.close()

    def _note_containers(self, machine: Machine) -> None:
        for container in machine.api.get("/containers/json", all=1):
            self._names[container["Id"]] = _name(container["Labels"] or {})

    def close(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None


def _name(labels: dict[str, str]) -> str:
    """Return the service of a container as STACK_SERVICE. Those of builds and backups have none."""
    if service := labels.get("com.docker.swarm.service.name"):
        return service
    if service := labels.get("com.docker.compose.service"):
        return f"{labels['com.docker.compose.project']}_{service}"
    return BUILD


def _repeat(probe: Callable[[], None], series: Series, stop: threading.Event) -> None:
    while True:
        began = time.monotonic()
        try:
            probe()
        except (OSError, LabError) as error:
            series.errors.append(str(error))
        series.count += 1
        series.slowest_s = max(series.slowest_s, time.monotonic() - began)
        if stop.wait(PERIOD_S):
            return


@contextlib.contextmanager
def watch(site: Site, record: Record) -> Iterator[None]:
    """Fill `record` with what happens to the shop during the `with` block."""
    probes = _Probes(site, record)
    probes.commit()
    probes.ask_daemon()
    daemon = site.home.daemon
    stop = threading.Event()

    def count_kills() -> None:
        kills.update()
        record.has_kills = bool(kills.by_cgroup())

    with contextlib.closing(Kills(site.cluster.prefix)) as kills, ThreadPoolExecutor(5) as threads:
        work = [
            (probes.commit, record.commits),
            (probes.visit, record.requests),
            (probes.ask_daemon, record.daemon),
            (count_kills, Series()),
        ]
        if site.is_shoal:
            work.append((probes.ask_proxy, record.proxy))
        running = [threads.submit(_repeat, probe, series, stop) for probe, series in work]
        try:
            yield
        finally:
            stop.set()
            for future in running:
                future.result()
            kills.update()
            record.killed = probes.name_victims(kills)
            probes.finish()
    if daemon is None or not daemon.alive:
        record.killed["the daemon"] += 1
