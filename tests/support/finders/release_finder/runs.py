"""Runs cases side by side on one lab, with the real commands."""

import contextlib
import functools
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.release_finder import job_queue, judge, visitors
from tests.support.finders.release_finder.case import Case
from tests.support.finders.release_finder.commands import Shoal, command_line
from tests.support.finders.release_finder.facts import Command, Outcome, Visit
from tests.support.finders.release_finder.job_queue import JobQueue
from tests.support.finders.release_finder.stack import LOGIN, Stack, prepare_lab
from worker.network.netns_syscalls import setns_net

_COMMAND_LIMIT_S = 660  # the command's own limit is ten minutes
_AGREEMENT_LIMIT_S = 180  # for several crashes with their delays, on a busy computer
_BETWEEN_DIAGNOSES_S = 5
_VISITS = 4  # enough to meet each of two replicas through each of two nodes


class Finding(AssertionError):
    """Shoal and the visitors disagree."""


class Run:
    """One case. Its thread has to be in the network of the lab's switch."""

    def __init__(self, cluster: Cluster, shoal: Shoal, stack: Stack, queue: JobQueue) -> None:
        self._command_line = shoal
        self._cluster = cluster
        self._api = cluster.machines[0].api
        self._stack = stack
        self._case = stack.case
        self._queue = queue
        self._began_s = 0.0
        self._notes: list[tuple[float, str]] = []
        self._visits: list[Visit] = []
        self._earlier_deployments = 0

    def run(self) -> str:
        """Return what has happened. Raises Finding."""
        self._began_s = time.monotonic()
        try:
            self._deploy_first_release()
            if self._case.change == "insist-on-404":
                self._fail_without_flag()
            self._earlier_deployments = len(self._verdicts())
            with visitors.visiting(self._visitors()) as self._visits:
                disagreements = self._try_second_release()
            self._api.delete(f"/shoal/stacks/{self._stack.name}")
        except (LabError, TimeoutError) as error:
            disagreements = [str(error)]
        if disagreements:
            again = f"repeat it with: make release-finder CASE='{self._case}'"
            raise Finding("\n".join(["; ".join(disagreements), self._log(), again]))
        return self._log()

    def _visitors(self) -> list[Callable[[], Visit]]:
        if self._case.takes_jobs:
            return [functools.partial(visitors.wait_for_job, self._queue)] * 2
        return [
            functools.partial(visitors.load_page, self._stack, str(machine.ip))
            for machine in self._cluster.machines
        ]

    def _deploy_first_release(self) -> None:
        command = self._deploy(1)
        answers = f"http://{self._stack.host} answers (status {self._case.intended_status(1)})"
        if command.exit_code != 0 or (self._case.has_route and answers not in command.output):
            raise LabError("the first release works, but its command does not say so")
        if self._case.was_broken:
            self._queue.trigger(1)
            replicas = 1 + self._case.replicas
            self._wait_until(lambda: len(self._queue.lives(1)) >= replicas, "the site breaks")

    def _fail_without_flag(self) -> None:
        if self._deploy(2).exit_code != 1:
            raise LabError("without --no-compare, the release has to fail")

    def _try_second_release(self) -> list[str]:
        case = self._case
        command = self._deploy(2, *case.flags)
        self._queue.trigger(2)
        if command.exit_code == 0 and case.change != "wrong-route":  # which starts no task
            self._wait_until(lambda: bool(self._queue.lives(2)), "a new task's delay ends")
        disagreements = list(judge.judge_exit_code(case, command, self._queue.lives(2)))
        if not disagreements:
            disagreements += self._wait_for_agreement(command)
        return [*disagreements, *judge.judge_visits(case, command, list(self._visits))]

    def _wait_for_agreement(self, command: Command) -> list[str]:
        """Give the history time to learn of a fault. Then `why` has to know it, too."""
        case = self._case
        deadline_s = time.monotonic() + _AGREEMENT_LIMIT_S * patience()
        while True:
            is_last_try = time.monotonic() > deadline_s
            outcome = self._outcome()
            disagreements = list(judge.judge_outcome(case, command, outcome))
            if not disagreements:
                why = self._shoal("why", "--check", self._stack.name)
                disagreements += judge.judge_why(case, command, outcome, why)
                if not disagreements or not judge.may_why_take_time(case, command):
                    return [*disagreements, *judge.judge_output(case, command, outcome)]
                time.sleep(_BETWEEN_DIAGNOSES_S)
            if is_last_try:
                return disagreements

    def _outcome(self) -> Outcome:
        began_s = time.monotonic()

        def new_visits() -> list[Visit]:
            return [visit for visit in self._visits if visit.began_s > began_s]

        def are_enough() -> bool:
            visits = new_visits()
            has_failed = not all(judge.is_served(self._case, visit) for visit in visits)
            return has_failed or len(visits) >= _VISITS

        self._wait_until(are_enough, "visitors come")
        return Outcome(new_visits(), self._verdicts()[self._earlier_deployments :])

    def _verdicts(self) -> list[str]:
        history = self._api.get(f"/shoal/stacks/{self._stack.name}/deployments")["Deployments"]
        return [deployment["Verdict"] for deployment in reversed(history)]

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(condition, what, _AGREEMENT_LIMIT_S, 0.5)

    def _deploy(self, release: int, *flags: str) -> Command:
        words = ["stack", "deploy", *flags, "--resolve-image", "never", "-f", "-", self._stack.name]
        return self._shoal(*words, given=self._stack.compose_file(release))

    def _shoal(self, *words: str, given: str = "") -> Command:
        self._notes.append((time.monotonic(), f"$ shoal {' '.join(words)}"))
        command = self._command_line.run(*words, given=given)
        output = command.output.strip()
        self._notes.append((command.ended_s, f"exit code {command.exit_code}\n{output}"))
        return command

    def _log(self) -> str:
        notes = list(self._notes)
        for life in self._queue.lives(2):
            notes.append((life.started_s, "a new task starts"))
            notes.append((life.changed_s, "a new task's delay ends"))
        visits = sorted(self._visits, key=lambda visit: visit.began_s)
        for text, group in itertools.groupby(visits, str):
            alike = list(group)
            notes.append((alike[0].began_s, f"{len(alike)} visits: {text}"))
        return "\n".join(
            f"{time_s - self._began_s:7.1f} s  " + text.replace("\n", "\n" + " " * 13)
            for time_s, text in sorted(notes)
        )


def enter_switch(cluster: Cluster) -> None:
    """Move this thread, and those that it starts, into the network of the lab's switch."""
    assert cluster.switch.init is not None
    with open(f"/proc/{cluster.switch.init.pid}/ns/net", "rb") as namespace:
        setns_net(namespace.fileno())


@contextlib.contextmanager
def running(
    cluster: Cluster, cases: Sequence[Case], at_a_time: int, code: Path | None = None
) -> Iterator[list[Future[str]]]:
    """Start the lab, and yield the result of `Run.run` for each case.

    `code` has the daemons of another release.
    """
    if code is not None:
        cluster.prepare(2, 1)
        cluster.each(lambda machine: machine.start_daemon(code=code))
    cluster.up(2, 1)
    prepare_lab(cluster, {case.kind for case in cases})
    address = str(cluster.switch.address.ip)
    environment = cluster.machines[0].shell_environment() | {"LOGIN": LOGIN}
    threads = ThreadPoolExecutor(at_a_time, initializer=enter_switch, initargs=(cluster,))
    with contextlib.ExitStack() as cleanup:
        shoal = cleanup.enter_context(command_line(environment, _COMMAND_LIMIT_S * patience()))
        queues = threads.submit(lambda: cleanup.enter_context(job_queue.serving(address))).result()
        cleanup.callback(threads.shutdown, cancel_futures=True)
        results = []
        for number, case in enumerate(cases):
            stack = Stack(case, number, address)
            queues[stack.name] = JobQueue()
            results.append(threads.submit(Run(cluster, shoal, stack, queues[stack.name]).run))
        yield results
