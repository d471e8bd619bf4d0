"""The steps of rows in which an update, a drain or a failover meets a fault.

Most of them use a service of their own, `EXTRA`, because they need certain update settings.
"""

import itertools
import signal
import time
from pathlib import Path

from bench.faults import stacks
from bench.faults.site import EXTRA, POLL_S, SOLO, Site, Task, state
from bench.faults.visitors import Record
from lab.api import wait_until
from lab.namespaces import LabError

_STOP_FIRST = {"order": "stop-first"}
_CUT_S = 20.0  # longer than the usual loss grace


def lose_leader_twice(site: Site, record: Record) -> None:
    site.home.kill()
    wait_until(lambda: site.cluster.leader() is not site.home, "another one leads", 60, POLL_S)
    site.manager.cut_path(site.third)
    time.sleep(3)
    site.manager.heal()
    site.wait_successor(SOLO, "starting", "running")
    record.mark("replacement")
    site.wait_running(SOLO)


def deploy_single(site: Site) -> None:
    with site.place_at_home():
        site.deploy_extra(stacks.extra(0, update_config=_STOP_FIRST))


def drain_hung_node(site: Site, record: Record) -> None:
    daemon = site.home.daemon
    if daemon is None:
        raise LabError(f"the daemon of {site.home.name} does not run")
    daemon.signal(signal.SIGSTOP)
    try:
        time.sleep(5)
        site.shoal("node", "update", "--availability=drain", site.home.name)
        site.wait_successor(EXTRA, "running")
    finally:
        daemon.signal(signal.SIGCONT)


def deploy_slow_pair(site: Site) -> None:
    # The manager gets the commands and the visitors, so it must not be the one that dies.
    placement = {"constraints": [f"node.hostname != {site.manager.name}"]}
    update = _STOP_FIRST | {"delay": "12s"}
    site.deploy_extra(
        stacks.extra(stacks.START_S, replicas=2, placement=placement, update_config=update)
    )


def lose_updated_replica(site: Site, record: Record) -> None:
    old = _update(site)
    wait_until(lambda: bool(_running(site, but=old)), "a replica is updated", 60, POLL_S)
    [lost] = _running(site, but=old)
    site.machine_of(lost).kill()
    record.mark("loss")
    _wait_replaced(site, old | {lost["ID"]}, 2)


def deploy_writer(site: Site, loss_grace: str = "") -> None:
    log = _writers_log(site)
    log.parent.mkdir(exist_ok=True)
    log.write_text("")
    with site.place_at_home():
        site.deploy_extra(stacks.writer(log, loss_grace))


def reboot_writer(site: Site, record: Record) -> None:
    site.reboot(site.home)
    site.wait_successor(EXTRA, "running")
    _read_writers(site, record)


def update_cut_off_writer(site: Site, record: Record) -> None:
    site.home.cut()
    site.wait_node(site.home, "down")
    old = _update(site)
    time.sleep(_CUT_S)
    site.home.heal()
    record.mark("back")
    _wait_replaced(site, old, 1)
    _read_writers(site, record)


def deploy_one_per_node(site: Site) -> None:
    placement, update = {"max_replicas_per_node": 1}, {"order": "start-first"}
    with site.pause(site.third):
        site.deploy_extra(stacks.extra(5, replicas=2, placement=placement, update_config=update))


def update_without_spare_node(site: Site, record: Record) -> None:
    site.third.kill()
    site.wait_node(site.third, "down")
    _wait_replaced(site, _update(site), 2)


def deploy_cautious_trio(site: Site) -> None:
    update = {"order": "start-first", "failure_action": "rollback"}
    back = {"parallelism": 0}
    site.deploy_extra(stacks.extra(0, replicas=3, update_config=update, rollback_config=back))


def push_broken_fix(site: Site, record: Record) -> None:
    _change(site, "--args=python /app 3600")
    time.sleep(10)
    _change(site, "--args=false")

    def is_rolled_back() -> bool:
        status = site.manager.api.get(f"/services/{EXTRA}").get("UpdateStatus", {})
        return status.get("State") in ("rollback_completed", "rollback_paused")

    wait_until(is_rolled_back, "the rollback ends", 60, POLL_S)


def deploy_plain_single(site: Site) -> None:
    with site.place_at_home():
        site.deploy_extra(stacks.extra(0))


def drain_after_failed_update(site: Site, record: Record) -> None:
    _change(site, "--reserve-memory=5120G")
    time.sleep(5)
    site.shoal("node", "update", "--availability=drain", site.home.name)
    site.wait_successor(EXTRA, "running")
    time.sleep(5)  # for the old task to stop


def deploy_beside_empty_node(site: Site) -> None:
    placement = {"constraints": [f"node.hostname != {site.manager.name}"]}
    with site.place_at_home():
        site.deploy_extra(stacks.extra(0, placement=placement, restart_policy={"delay": "0s"}))


def crash_beside_hung_node(site: Site, record: Record) -> None:
    """`third` has fewer tasks than `home`, so it would get the successor."""
    [task], daemon = site.wanted(EXTRA), site.third.daemon
    if daemon is None:
        raise LabError(f"the daemon of {site.third.name} does not run")
    pid = site.pid(task, site.home)
    daemon.signal(signal.SIGSTOP)
    try:
        time.sleep(4)
        site.home.exec("kill", "-KILL", str(pid))
        record.mark("crash")
        _wait_replaced(site, {task["ID"]}, 1)
        record.mark("successor")
    finally:
        daemon.signal(signal.SIGCONT)


def _change(site: Site, flag: str) -> None:
    site.shoal("service", "update", "--detach", "--no-resolve-image", flag, EXTRA)


def _update(site: Site) -> set[str]:
    """Begin an update, and return the ids of the old tasks."""
    old = {task["ID"] for task in site.tasks(EXTRA)}
    _change(site, "--env-add=A=1")
    return old


def _running(site: Site, *, but: set[str]) -> list[Task]:
    return [t for t in site.wanted(EXTRA) if state(t) == "running" and t["ID"] not in but]


def _wait_replaced(site: Site, old: set[str], count: int) -> None:
    wait_until(lambda: len(_running(site, but=old)) == count, "all tasks are new", 120, POLL_S)


def _writers_log(site: Site) -> Path:
    """Lab machines see the same files, as if they had a file server."""
    return site.cluster.directory / "shared" / "writers"


def _read_writers(site: Site, record: Record) -> None:
    names = _writers_log(site).read_text().split()
    record.writers = [name for name, _ in itertools.groupby(names)]
