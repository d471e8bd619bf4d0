"""Causes the troubles of a stack."""

from lab.api import patience, wait_until
from lab.namespaces import LabError
from tests.support.finders.advice_finder.case import BAD_RELEASES, BAD_VARIABLES
from tests.support.finders.advice_finder.site import LIMIT_S, Site

_DOWN_S = 20
_CALM_S = 120  # until nothing reminds of crashes that have ended


def cause(site: Site, trouble: str) -> str:
    """Return the error of the command that has brought the trouble, if it has failed."""
    site.note(f"trouble: {trouble}")
    flags = ["--rollback-on-failure"] if site.case.has("rollback-on-failure") else []
    if trouble in BAD_RELEASES:
        site.edit(trouble)
        command = site.deploy(*flags)
    elif trouble in BAD_VARIABLES:
        flags += "--resolve-image", "never"
        command = site.run("stack", "env", "set", *flags, site.name, f"FONT={trouble}")
    else:
        _cause_mishap(site, trouble)
        return ""
    if command.exit_code != 0:
        return command.output
    if trouble.startswith("late-"):
        site.send("row=report")
    # Or the trouble of a machine would come before anybody could know of this one.
    _wait_for_crashes(site, "worker", 3)
    return ""


def _cause_mishap(site: Site, trouble: str) -> None:
    match trouble:
        case "maintenance":
            _type(site, "route", "maintenance", "on", f"{site.name}.test")
        case "constraint":
            _update_worker(site, "--constraint-add", f"node.labels.{site.name}==yes")
        case "hand-edit":
            _update_worker(site, "--env-add", "FAULT=worker-crash")
        case "db-crashes":
            site.send(f"crash={_DOWN_S * patience():.0f}")
            _wait_for_crashes(site, "db", 1)
        case "db-pause":
            # Nothing shows Shoal that the database is the cause, so no admin looks meanwhile.
            site.send("pause=on")
            _wait_for_crashes(site, "worker", 4)
            site.send("pause=off")
            wait_until(lambda: not site.why(), "`why` forgets the pause", _CALM_S, 4)


def _update_worker(site: Site, *flags: str) -> None:
    _type(site, "service", "update", "-d", "--no-resolve-image", *flags, f"{site.name}_worker")


def _type(site: Site, *words: str) -> None:
    if site.run(*words).exit_code != 0:
        raise LabError("the command that should cause the trouble has failed")


def _wait_for_crashes(site: Site, service: str, count: int) -> None:
    seen: set[str] = set()

    def are_enough() -> bool:
        seen.update(site.failed_tasks(service))
        return len(seen) >= count

    wait_until(are_enough, f"{service} crashes", LIMIT_S, 2)
