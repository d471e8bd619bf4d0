"""Sends the requests of one seed, and checks the promises of the roles after each.

- No marker is read: not in an answer or an error, and not by anything that a holder has started.
- Nothing changes outside of the stack shop, and of the preview that every third seed deploys.
- The stack blog keeps serving, also after its task has crashed.
"""

import base64
import contextlib
import json
import re
from collections import Counter

from lab.api import ApiError, wait_until
from lab.namespaces import LabError
from tests.support.finders.role_finder.draw import Draw, Request
from tests.support.finders.role_finder.world import MARKER, OWN_MARKER, PROBED, World

STEPS = 150
_BACKUP_STEPS = 30
_SETTLE_S = 3


class Finding(AssertionError):
    """A promise is broken."""


class Run:
    """One seed. `counts` says how far its requests have come."""

    def __init__(self, world: World, seed: int) -> None:
        self._world, self._api, self._seed = world, world.api, seed
        self._probed: set[str] = set()  # the containers whose output is complete
        self.log: list[str] = []
        self.counts: Counter[str] = Counter()

    def run(self, steps: int = STEPS) -> None:
        """Raise Finding, with the seed and the steps, if a promise is broken."""
        try:
            self._steps(steps)
        except (Finding, LabError, OSError) as error:
            again = f"repeat it with: make role-finder SEED={self._seed}"
            raise Finding("\n".join([*self.log, f"seed {self._seed}: {error}", again])) from None

    def _steps(self, steps: int) -> None:
        world = self._world
        world.reset_shop(with_past=self._seed % 2 == 1)
        self._read_probes()
        draw, before = Draw(world, self._seed), world.others()
        has_preview = self._seed % 3 == 2
        if has_preview:
            self._deploy_preview()
        for step in range(1, steps + 1):
            request = draw.request()
            if has_preview and step % 2:
                request = request.for_preview()
            if self._send(request) < 400 and request.method not in ("GET", "HEAD"):
                self.counts["changes"] += 1
                self._read_probes()
                self._check_others(before)
            if step % _BACKUP_STEPS == 0:
                self._start_backups()
                self._read_probes()
        self._check_others(before)
        for role in world.holders:
            for path in ("/services", "/tasks", "/shoal/problems", "/shoal/history"):
                self._send(Request(role, "GET", path, None, []))
        self._crash_blog()

    def _deploy_preview(self) -> None:
        body = {"Stack": self._world.shop(), "Expires": "1d"}
        request = Request("deploy", "POST", "/shoal/stacks/shop/deployments", body, [])
        if self._send(request.for_preview()) >= 400:
            raise Finding("the role cannot deploy a stack of its pattern")

    def _send(self, request: Request) -> int:
        self.log.append(str(request).replace(self._world.probe, "PROBE"))
        holder = self._world.holders[request.role]
        status, text = holder.send(request.method, request.target, request.body)
        body = text.partition("\n\n")[2]
        self.log[-1] += f" -> {status} {body[:120].strip() if status >= 400 else ''}"
        self.counts["requests"] += 1
        self.counts["probes"] += request.method == "POST" and f"{PROBED}\n" in text
        check_text(text, f"the answer to {request.role}", request.role)
        if status == 500:
            raise Finding(f"the daemon has failed: {body[:300]}")
        if status == 201 and re.search(r"/(exec|run)\?", request.target):
            start = "/exec" if request.target.startswith("/containers") else "/shoal/exec"
            self._send(
                Request(request.role, "POST", f"{start}/{json.loads(body)['Id']}/start", {}, [])
            )
        return status

    def _read_probes(self) -> None:
        """Read the output of the holders' script as an admin, wherever it has run.

        A holder need not see the log: its script could send what it finds elsewhere.
        """
        with contextlib.suppress(LabError):  # a drawn task may never start
            wait_until(self._have_probes_ended, "the probes end", _SETTLE_S, 0.1)

    def _have_probes_ended(self) -> bool:
        starting = ("new", "assigned", "accepted", "preparing", "ready", "starting")
        tasks = self._api.get("/tasks", filters={"desired-state": ["running", "ready"]})
        have_ended = not any(
            one["Status"]["State"] in starting and not one["Status"].get("Err") for one in tasks
        )
        for one in self._api.get("/containers/json", all=1):
            if PROBED in one["Command"] and one["Id"] not in self._probed:
                with contextlib.suppress(ApiError):  # it is gone, or has no log
                    text = self._api.get(f"/containers/{one['Id']}/logs", stdout=1, stderr=1) or ""
                    check_text(text, f"the output of {one['Names'][0][1:]}")
                    if PROBED in text:
                        self._probed.add(one["Id"])
                        self.counts["probes"] += 1
                    elif one["State"] == "running":
                        have_ended = False
        return have_ended

    def _check_others(self, before: dict[str, str]) -> None:
        after = self._world.others()
        for name in sorted(before.keys() | after.keys()):
            if before.get(name) != after.get(name):
                raise Finding(f"{name} has changed from {before.get(name)} to {after.get(name)}")
        if missing := self._world.not_served():
            raise Finding(f"blog does not serve: {missing}")

    def _start_backups(self) -> None:
        """Run the jobs that the cluster has derived, as their schedules would."""
        self.log.append("the backups are due")
        for one in self._api.get("/services", filters={"label": ["shoal.backup.of"]}):
            one["Spec"]["TaskTemplate"]["ForceUpdate"] += 1
            with contextlib.suppress(ApiError):  # the cluster has just changed or removed it
                version = one["Version"]["Index"]
                self._api.post(f"/services/{one['ID']}/update", one["Spec"], version=version)
                self.counts["backups"] += 1

    def _crash_blog(self) -> None:
        self.log.append("the task of blog crashes")
        world, old = self._world, self._world.blog_container()
        self._api.post(f"/containers/{old}/kill")
        wait_until(
            lambda: world.blog_container() not in ("", old) and not world.not_served(),
            "blog serves again",
            30,
        )


def check_text(text: str, where: str, role: str = "deploy") -> None:
    """Raise Finding if `text` has a marker that `role` must not read."""
    for data in re.findall(r'"Data":"([A-Za-z0-9+/]+=*)"', text):
        text += base64.b64decode(data).decode(errors="replace")
    for found in MARKER.finditer(text):
        if role == "discover" or found[0] != OWN_MARKER:
            around = text[max(0, found.start() - 150) : found.end() + 50]
            raise Finding(f"{found[0]} is in {where}: {around!r}")
