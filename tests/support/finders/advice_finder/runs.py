"""Plays cases side by side on one lab."""

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from lab.api import patience
from lab.cluster import Cluster
from lab.namespaces import LabError
from lab.size import GB, Size
from tests.support.finders.advice_finder import judge, troubles
from tests.support.finders.advice_finder.admin import Admin, Finding
from tests.support.finders.advice_finder.case import PASSING_MISHAPS, SEEDS_PER_LAB, Case
from tests.support.finders.advice_finder.machines import Machines
from tests.support.finders.advice_finder.reading import Words
from tests.support.finders.advice_finder.site import Site
from tests.support.finders.release_finder.commands import command_line
from tests.support.finders.release_finder.runs import enter_switch

_COMMAND_LIMIT_S = 180


class Result(NamedTuple):
    finding: str  # "" if the advice has worked
    course: str
    offered: set[Words]
    ran: set[Words]


class _Run:
    """One case. After a finding, its later phases do nothing."""

    def __init__(self, machines: Machines, case: Case, number: int) -> None:
        self.site = Site(machines, case, number)
        self._machines = machines
        self._admin = Admin(self.site, machines)
        self._error = ""
        self._finding = ""

    def attempt(self, phase: Callable[["_Run"], None]) -> None:
        if self._finding:
            return
        try:
            phase(self)
        except (Finding, LabError, TimeoutError) as error:
            self._finding = str(error)
            self._end()

    def set_up(self) -> None:
        self.site.release_well()
        self.site.write(judge.BEFORE_BACKUP)

    def get_into_trouble(self) -> None:
        site = self.site
        site.write(judge.AFTER_BACKUP)
        if site.case.has("second"):
            site.release_well()
        for trouble in site.case.troubles:
            if trouble not in PASSING_MISHAPS:
                self._machines.troubled_stacks.add(site.name)
            self._error = troubles.cause(site, trouble) or self._error

    def get_out(self) -> None:
        site = self.site
        # An error from before the trouble of a machine is no advice for it.
        is_read = not site.case.has("unattended") and not site.case.machine
        self._admin.mend(self._error if is_read else "")
        site.write(judge.AFTER_ADVICE)
        if (page := site.page()) is None:
            raise Finding("the site is down again")
        shared = [command.output for command in list(self._machines.shared_steps.values())]
        followed = self._admin.followed + shared
        faults = [*judge.judge_releases(page, site.good_release)]
        faults += judge.judge_data(page, site.name, site.written, followed)
        if faults:
            raise Finding("; ".join(faults))
        self._end()

    def result(self) -> Result:
        return Result(self._finding, self.site.course, self._admin.offered, self._admin.ran)

    def _end(self) -> None:
        self._machines.leave(self.site.name)
        with contextlib.suppress(LabError):  # it may not exist
            self.site.remove()


def by_lab(cases: dict[str, Case]) -> Iterator[dict[str, Case]]:
    """Yield the cases that can share a lab, by their titles."""
    for lab in dict.fromkeys(case.lab for case in cases.values()):
        alike = [(title, case) for title, case in cases.items() if case.lab == lab]
        for first in range(0, len(alike), SEEDS_PER_LAB):
            yield dict(alike[first : first + SEEDS_PER_LAB])


def play(cases: Sequence[Case], code: Path | None = None) -> list[Result]:
    """Play cases that can share a lab. `code` has another release. Raises LabError."""
    [(trouble, _)] = {case.lab for case in cases}
    sizes = {"m3": Size(disk=2 * GB)} if trouble == "full-disk" else {}
    cluster = Cluster(f"advice-{os.getpid()}", sizes=sizes)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(cluster.down)
        cluster.prepare(3, 1)
        # The command runs in the network of the switch, where the role's port can be reached.
        with ThreadPoolExecutor(1, initializer=enter_switch, initargs=(cluster,)) as inside:
            shell = command_line(os.environ, _COMMAND_LIMIT_S * patience(), code)
            shoal = inside.submit(cleanup.enter_context, shell).result()
        return _play_on(Machines(cluster, shoal, trouble, code), cases)


def _play_on(machines: Machines, cases: Sequence[Case]) -> list[Result]:
    def all_do(phase: Callable[[_Run], None]) -> None:
        with ThreadPoolExecutor(len(runs)) as threads:
            list(threads.map(lambda run: run.attempt(phase), runs))

    machines.start()
    runs = [_Run(machines, case, number) for number, case in enumerate(cases)]
    all_do(_Run.set_up)
    machines.open_all_nodes()
    if cases[0].has("backup"):
        machines.back_up()
    if machines.trouble:
        all_do(_Run.get_into_trouble)
        machines.cause_trouble({run.site.name for run in runs if not run.result().finding})
        all_do(_Run.get_out)
    else:
        all_do(lambda run: run.get_into_trouble() or run.get_out())
    return [run.result() for run in runs]
