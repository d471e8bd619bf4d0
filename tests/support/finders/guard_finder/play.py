"""Plays the steps of a case on a lab, and records the facts.

A request counts only if it has to succeed: it is a step's own, comes after a step, or comes during
a release. While a service is expected to be away, only the time until it is back counts.
"""

import collections
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from lab.api import patience
from lab.namespaces import LabError
from lab.size import MB
from tests.support.finders.guard_finder import app, stacks
from tests.support.finders.guard_finder.case import NEIGHBORS, Case, Step
from tests.support.finders.guard_finder.facts import Facts, Outcome
from tests.support.finders.guard_finder.site import Site
from tests.support.waiting import DeadlineExceeded, block_until

_NOTICE_S = 1.3  # a guard that looks each second has seen a state that lasts so long
_POLL_S = 0.1
_FILE_MB = 5
_VISITS = 2
_ENDED = ("complete", "failed", "rejected", "shutdown", "orphaned")


class _File(NamedTuple):
    """A file in the volume of `stack`, or else among the own files of `task`."""

    path: str
    stack: str = ""
    task: str = ""


class Play:
    """`limits_s` says for each step how long a service may take to come back."""

    def __init__(self, site: Site, case: Case, limits_s: Sequence[float]) -> None:
        self._site = site
        self._case = case
        self._limits_s = limits_s
        self._facts = Facts()
        self._serving: dict[str, str] = {}  # by stack: the task that has answered last
        self._ended: set[str] = set()  # tasks that a step has ended
        self._files = collections.Counter[_File]()  # MiB whose writes have succeeded
        self._release = 1
        self._numbers = itertools.count(1)

    def run(self) -> Facts:
        """Play until the end, or until something goes wrong."""
        if self._case.find("job"):
            self._site.deploy("job", stacks.job())
        for step in self._case.steps:
            outcome = Outcome(str(step))
            self._facts.outcomes.append(outcome)
            try:
                self._play(step)
                self._visit_all()
            except (LabError, TimeoutError) as error:
                outcome.problem = str(error)
            if outcome.problem or outcome.failed_requests:
                break
        time.sleep(_NOTICE_S)  # a guard may act late, or delete files after a kill
        if self._outcome.problem or self._outcome.failed_requests:
            self._facts.notes += self._site.errors()
        else:
            self._visit_all()
        self._look_at_tasks()
        self._look_at_files()
        self._facts.lost_images = sorted(set(self._site.images) - self._site.image_names())
        return self._facts

    @property
    def _outcome(self) -> Outcome:
        return self._facts.outcomes[-1]

    def _play(self, step: Step) -> None:
        match step.kind, *step.numbers:
            case "site", _, _:
                self._deploy("site", stacks.site(self._case, 1))
            case "db" | "worker", _:
                self._deploy(step.kind, stacks.neighbor(step))
            case "spike", more, seconds:
                self._request("site", f"hold/{more}/{seconds * 1000}")
            case "grow", more:
                self._request("site", f"keep/{more}")
            case "query", of_neighbor, of_site:
                neighbor = next(name for name in self._serving if name in NEIGHBORS)
                self._request(neighbor, f"hold/{of_neighbor}/{int(_NOTICE_S * 1000)}")
                self._request("site", f"hold/{of_site}/300")
            case "old-data", _:
                self._site.add_old_data()
                time.sleep(_NOTICE_S)
            case "upload" | "cache" | "embedded", size:
                self._write(step.kind, size)
            case "export", size:
                self._request("site", f"export/{size}")
            case "job", size, dump:
                self._run_job(size, dump)
            case (event,):
                time.sleep(_NOTICE_S)
                self._visit_all()
                self._ended.add(self._serving["site"])
                events = {"crash": self._crash, "release": self._update, "dead-node": self._cut}
                events[event]()

    def _deploy(self, stack: str, compose_file: str) -> None:
        self._site.deploy(stack, compose_file)
        self._wait_for_new_task(stack)

    def _write(self, kind: str, megabytes: int) -> None:
        task = self._serving["site"]
        for _ in range(megabytes // _FILE_MB):
            number = next(self._numbers)
            file = {
                "upload": _File(f"/volume/photo-{number}.jpg", stack="site"),
                "cache": _File(f"/app/.next/cache/{number}", task=task),
                "embedded": _File("/app.db/app.mv.db", task=task),
            }[kind]
            if not self._request("site", f"append/{_FILE_MB}{file.path}"):
                return
            self._files[file] += _FILE_MB

    def _run_job(self, megabytes: int, dump_mb: int) -> None:
        earlier = {task["ID"] for task in self._site.tasks("job")}
        dump = _File(f"/volume/dump-{next(self._numbers)}.sql", stack="job")
        variables = f"MB={megabytes}", f"DUMP={dump.path}", f"DUMP_MB={dump_mb}"
        flags = [f"--env-add={variable}" for variable in variables]
        self._site.run(
            "service", "update", "--force", "--detach", "--no-resolve-image", *flags, "job_app"
        )

        def is_done() -> bool:
            new = [task for task in self._site.tasks("job") if task["ID"] not in earlier]
            return any(_state(task) == "complete" for task in new)

        self._wait_until(is_done, "the job is not done")
        self._files[dump] = dump_mb

    def _crash(self) -> None:
        self._site.get("site", "crash", limit_s=0.3)
        self._wait_for_new_task("site")

    def _update(self) -> None:
        self._release += 1
        self._site.deploy("site", stacks.site(self._case, self._release))
        old = self._serving["site"]

        def has_switched() -> bool:
            answer = self._request("site")
            self._serving["site"] = answer or old
            running = [task for task in self._site.tasks("site") if _state(task) not in _ENDED]
            return answer not in ("", old) and len(running) == 1

        self._wait_until(has_switched, "the new release has not taken over")

    def _cut(self) -> None:
        self._site.allow_site(self._site.first)
        self._site.last.kill()
        self._wait_for_new_task("site")

    def _wait_for_new_task(self, stack: str) -> None:
        def answers() -> bool:
            answer = self._site.get(stack, limit_s=1)
            if answer.status != 200 or answer.text in self._ended:
                return False
            self._serving[stack] = answer.text
            return True

        self._wait_until(answers, f"{stack} does not answer")

    def _wait_until(self, condition: Callable[[], bool], problem: str) -> None:
        limit_s = self._limits_s[len(self._facts.outcomes) - 1] * patience()
        try:
            self._outcome.waited_s = block_until(condition, deadline_s=limit_s, period_s=_POLL_S)
        except DeadlineExceeded:
            raise LabError(f"{problem} after {limit_s:.0f} s") from None

    def _request(self, stack: str, path: str = "") -> str:
        """Send a request that counts. Return the task that has answered, or ""."""
        answer = self._site.get(stack, path)
        if answer.status == 200:
            return answer.text
        reason = f"status {answer.status}" if answer.status else answer.text
        self._outcome.failed_requests.append(f"{stack}.test/{path}: {reason}")
        return ""

    def _visit_all(self) -> None:
        for stack in list(self._serving) * _VISITS:
            self._request(stack)

    def _look_at_tasks(self) -> None:
        """Find the tasks that have ended without a step, also if a successor has hidden it."""
        names = [*self._serving, *(["job"] if self._case.find("job") else [])]
        for stack in names:
            for task in self._site.tasks(stack):
                status = task["Status"]
                text = f"{stack}: {_state(task)}, {status.get('Err') or status.get('Message')}"
                if _state(task) == "pending":
                    self._facts.notes.append(text)
                if self._was_killed(stack, task):
                    self._facts.killed.append(text)

    def _was_killed(self, stack: str, task: dict[str, Any]) -> bool:
        if _state(task) not in _ENDED or (stack, _state(task)) == ("job", "complete"):
            return False
        if task["ID"] not in self._ended:
            return True
        exit_code = task["Status"]["ContainerStatus"].get("ExitCode")
        return _state(task) == "failed" and exit_code != app.CRASH_CODE

    def _look_at_files(self) -> None:
        for file, megabytes in self._files.items():
            size: int | None
            if file.stack:
                size = self._site.size_in_volume(file.stack, file.path.removeprefix("/volume/"))
            else:
                size = self._site.size_in_task(file.task, file.path)
            if size is not None and size < megabytes * MB:
                self._facts.lost_files.append(f"{file.path} has {size // MB} of {megabytes} MiB")


def _state(task: dict[str, Any]) -> str:
    return str(task["Status"]["State"])
