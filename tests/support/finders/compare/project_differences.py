"""Compares what the programs of a project have seen with Compose and with Shoal. Does no I/O.

Each difference must be one of the deliberate ones in `_expected`, which
docs/reference/compose-files.md lists.
"""

import re
from typing import Any

from tests.support.finders.compare.compose_files import Project, projects

Seen = dict[str, Any]


def compare(case: dict[str, Any], compose: dict[str, Seen], shoal: dict[str, Seen]) -> list[str]:
    """Return the differences that are not deliberate."""
    found = []
    before: tuple[Project, Seen] = Project({}), {"exit": 0}
    completed: set[str] = set()  # the services that Shoal has run with success for these files
    for step, project in zip(compose, projects(case), strict=True):
        seen = shoal[step]
        if project != before[0]:
            completed = {name for name in completed if _stays_ended(name, project, before[0])}
        right = _expected(project, compose[step], before[1], completed)
        for key in sorted(right.keys() | seen.keys()):
            if (
                right.get(key) != seen.get(key)
                and _is_certain(key, project, right, seen, after_failure=before[1]["exit"] != 0)
                and not _follows_edited_file(key, project, before[0])
            ):
                line = (
                    f"deployment {step}: {key}: expected: {right.get(key)}; Shoal: {seen.get(key)}"
                )
                found.append(f"{line}\n{seen['output']}" if key == "exit" else line)
        before = project, seen
        for name, ends in _of("ended", seen).items():
            (completed.add if ends[-1].endswith("completed") else completed.discard)(name)
    return found


def _stays_ended(name: str, project: Project, before: Project) -> bool:
    """Whether the file does not say that `name` runs once, and only other services have changed."""
    service = project.services[name]
    is_declared = "restart" in service or bool(project.waiting_for(name))
    has_new_code = service["source"] != "box" and project.code != before.code
    return not is_declared and not has_new_code and service == before.services[name]


def _expected(project: Project, compose: Seen, before: Seen, completed: set[str]) -> Seen:
    """Return Compose's result with the deliberate differences. `before` is Shoal's last result."""
    right = dict(compose)
    # `up --wait` fails if a container that nobody waits for has ended, even with exit code 0.
    # Nothing is wrong then, and exit code 1 would stop CI.
    if re.fullmatch(r"container \S+ exited \(0\)", compose["output"]):
        right["exit"] = 0
    # Compose starts each ended container again at each `up`. Shoal does nothing if nothing differs,
    # so that a repeated CI job is harmless. It repeats only what has failed.
    for name in completed:
        right = {k: v for k, v in right.items() if not re.match(rf"(ended|order) {name}\b", k)}
    # Compose removes the old containers before the migration begins, so the site is down if that
    # fails. Shoal keeps the old code serving.
    for name in _held_back(project, right):
        right[f"runs {name}"] = before.get(f"runs {name}")
    return right


def _is_certain(key: str, project: Project, right: Seen, seen: Seen, after_failure: bool) -> bool:
    """Whether Compose gives the same value for `key` each time."""
    kind, _, rest = key.partition(" ")
    name = rest.partition(" ")[0]
    if kind in ("output", "exit"):
        return kind == "exit"
    if kind == "completed":  # Compose does not wait for the end of a service that nobody needs
        return right["exit"] == 0 and any(map(project.waiting_for, seen.get(key, ())))
    if right["exit"] != 0:
        # Compose gives up at the first error, however far the other services have got.
        return name in _held_back(project, right) | _failed(right)
    if after_failure and kind in ("began", "order") and not project.runs_once(name):
        # So the next deployment has more or less left to start.
        return kind == "order" and key in right and key in seen
    service = project.services.get(name, {})
    if kind in ("began", "order") and service.get("source", "box") != "box":
        # Builds that run side by side miss each other's cache, so a later one may give another
        # image for the same sources. Compose then replaces containers without need.
        has_need = project.runs_once(name) or (kind == "began" and "restarts_with" in service)
        return has_need or len(seen.get(key, ())) >= len(right.get(key, ()))
    return True


def _follows_edited_file(key: str, project: Project, before: Project) -> bool:
    """Whether `key` tells of a new task for an edited file. Compose keeps the old container."""
    kind, name, *_ = *key.split(), ""
    causes = name, project.services.get(name, {}).get("restarts_with", name)
    new, old = (
        [one.services.get(cause, {}).get("settings") for cause in causes]
        for one in (project, before)
    )
    return kind in ("began", "order") and new != old


def _of(kind: str, seen: Seen) -> dict[str, list[str]]:
    return {key.split()[1]: value for key, value in seen.items() if key.startswith(f"{kind} ")}


def _failed(seen: Seen) -> set[str]:
    return {name for name, ends in _of("ended", seen).items() if ends[-1].endswith("failed")}


def _held_back(project: Project, seen: Seen) -> set[str]:
    """Return the services that wait for a migration that has failed."""
    return set().union(*map(project.waiting_for, _failed(seen)))
