"""Checks that failed tasks get the same advice, whichever release has stored them."""

import pytest

from cli.client.status_reasons import task_reason_code
from lab import images
from lab.api import wait_until
from lab.upgrade import PRESENT, Upgrade

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

OLD = "0.4.0"  # the last release without reason codes
# code -> the end of `service create`, and a part of the remedy
FAULTS = {
    "crashed": ("busybox false", "service logs"),
    "bad_command": ("busybox nothing", "correct the command"),
    "bind_source_missing": ("--mount type=bind,src=/nowhere,dst=/a busybox", "put the directory"),
    "registry_unreachable": ("127.0.0.1:9/app", "can reach its registry"),
    "out_of_memory": (
        "--limit-memory 8M busybox dd if=/dev/zero of=/dev/null bs=200M count=1",
        "--limit-memory 16M",
    ),
}


def test_advice_is_the_same_with_and_without_codes(upgrade: Upgrade) -> None:
    def tasks(name: str) -> list[dict]:
        return leader.api.get("/tasks", filters={"service": [name]})

    def cause_faults(prefix: str) -> None:
        flags = "-d --no-resolve-image --restart-condition none"
        for code, (rest, _) in FAULTS.items():
            upgrade.shoal(leader, *f"service create --name {prefix}{code} {flags} {rest}".split())
        wait_until(
            lambda: all(
                any(task["Status"]["State"] in ("failed", "rejected") for task in tasks(name))
                for name in (prefix + code for code in FAULTS)
            ),
            "the tasks fail",
            90,
        )

    def check(prefix: str, *, has_codes: bool) -> None:
        for code, (_, remedy) in FAULTS.items():
            task = tasks(prefix + code)[0]
            assert (task_reason_code(task), "ReasonCode" in task["Status"]) == (code, has_codes)
            assert remedy in " ".join(upgrade.shoal(leader, "why", prefix + code).split())

    upgrade.up(OLD, machines=1, managers=1)
    upgrade.cluster.load(images.busybox(upgrade.cluster.directory / "busybox.tar"))
    [leader] = upgrade.cluster.machines
    cause_faults("old-")
    upgrade.change(leader, PRESENT)
    cause_faults("new-")
    check("old-", has_codes=False)
    check("new-", has_codes=True)
