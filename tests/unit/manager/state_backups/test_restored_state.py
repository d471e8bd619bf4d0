"""Tests what a restore changes in the state. Everything else must stay the same."""

import datetime as dt
from collections.abc import Generator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from common.model.alert import Alert
from common.model.backups import BackupPlan, ClusterRestoreState, RecoveryKit, Repository, Snapshot
from common.model.base import Object, Version
from common.model.certificates import AcmeAccount
from common.model.cluster import Cluster
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import ManagerStatus, Node, NodeSpec, Role
from common.model.service import JobStatus, ReplicatedJob, Service, ServiceMode
from common.model.task import ContainerSpec, Task, TaskState
from manager.api.nodes import Nodes
from manager.backups.recovery.loop_gate import RecoveryGate
from manager.ca.revocation import has_left_raft, revocation_list
from manager.orchestrator.cron_jobs import CronJobs
from manager.specs.outdated_tasks import is_task_outdated
from manager.state_backups.restored_state import build_restored_state, raft_index_after_restore
from manager.store.tables import KINDS, Tables
from manager.store.view import View
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

NEW = Node(id="m9", spec=NodeSpec(role=Role.MANAGER), role=Role.MANAGER)
INDEX = 5_000_000


def finished(steps: Generator[None, None, Tables]) -> View:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return View(end.value, INDEX)


async def state() -> View:
    """Return a state with a manager, a worker, and a service in the middle of an update."""
    store = memory_store()
    manager = replace(
        build.node("m1"),
        spec=NodeSpec(role=Role.MANAGER),
        role=Role.MANAGER,
        manager_status=ManagerStatus(addr="192.0.2.1:2377", raft_id="r1"),
    )
    service = build.service("web")
    objects = (build.cluster(), manager, build.node("w1"), service)
    await store.update(lambda tx: [tx.put(item) for item in objects])

    def task(id: str) -> Task:
        now = store.view().get(Service, service.id)
        assert now is not None
        return build.task(now, id=id, spec_version=now.spec_version)

    await store.update(lambda tx: tx.put(task("old")))
    spec = replace(service.spec, labels={"a": "b"})
    await store.update(lambda tx: tx.put(replace(service, spec=spec)))
    await store.update(lambda tx: tx.put(task("new")))
    return store.view()


def plain(view: View) -> dict[str, Object]:
    """Return all objects without the fields that a restore changes."""
    found: dict[str, Object] = {}
    for kind in KINDS:
        for each in view.all(kind.type):
            renewed: dict[str, Any] = {"version": Version()}
            if isinstance(each, Node | Service | Task):
                renewed["spec_version"] = None
            if isinstance(each, Node):
                renewed |= {"spec": NodeSpec(), "role": Role.WORKER, "manager_status": None}
            if isinstance(each, Cluster):
                renewed["removed_nodes"] = {}
            found[each.id] = replace(each, **renewed)
    return found


async def test_a_restore_changes_only_versions_and_roles() -> None:
    before = await state()
    after = finished(build_restored_state(before.fork(), NEW, INDEX))
    assert {node.id for node in after.find(Node) if node.role is Role.MANAGER} == {"m9"}
    assert {each.version.index for kind in KINDS for each in after.all(kind.type)} == {INDEX}
    changed = plain(after)
    del changed["m9"]
    assert changed == plain(before)


async def test_the_removal_of_a_lost_manager_advises_a_new_root_certificate() -> None:
    before = await state()
    after = finished(build_restored_state(before.fork(), NEW, INDEX))
    nodes = Nodes(cast(Any, SimpleNamespace(view=lambda: after)), LoopClock(), list)
    advised = {
        node.id
        for node in after.find(Node)
        if "ca --rotate" in str(nodes.removal_warnings(node.id))
    }
    assert advised == {node.id for node in before.find(Node) if node.role is Role.MANAGER} != set()
    assert not any(has_left_raft(after.find(Cluster)[0], id) for id in advised)
    assert revocation_list(after, NEW.created_at + dt.timedelta(days=1)).demoted == ()


async def test_a_restore_replaces_no_tasks() -> None:
    """Tasks with the present spec of their service still match it."""
    before = await state()
    after = finished(build_restored_state(before.fork(), NEW, INDEX))
    [service] = after.find(Service)
    old, new = after.get(Task, "old"), after.get(Task, "new")
    assert old is not None
    assert new is not None
    assert new.spec_version == service.spec_version == Version(index=INDEX)
    assert old.spec_version != service.spec_version
    assert not is_task_outdated(service, new, None)


@pytest.mark.parametrize(
    ("age_s", "least"), [(-5, 1_000_000), (0, 1_000_000), (30 * 86400, 10_000 * 30 * 86400)]
)
def test_a_restore_skips_all_indexes_that_the_lost_log_can_have_used(
    age_s: int, least: int
) -> None:
    assert raft_index_after_restore(7, dt.timedelta(seconds=age_s)) > 7 + least


async def test_a_restored_cluster_backs_up_under_another_id_and_waits_only_with_a_kit() -> None:
    kit = RecoveryKit(repository=Repository(address="/backups", password="old"), state_key="key")
    plan = BackupPlan(id="old", kit=kit, schedule="0 3 * * *", keep="7d")
    store, pending = memory_store(), build.task(build.service("web"), state=TaskState.PENDING)
    await store.update(lambda tx: [tx.put(item) for item in (build.cluster(), plan, pending)])
    for recovering in (None, replace(plan, is_recovering=True)):
        after = finished(build_restored_state(store.view().fork(), NEW, INDEX, recovering))
        [new] = after.find(BackupPlan)
        assert (new.id != plan.id, new.kit, new.is_recovering) == (True, kit, bool(recovering))
        assert after.count(Task) == (0 if recovering else 1)


@pytest.mark.parametrize("is_drill", [False, True])
async def test_a_drill_does_nothing_in_the_name_of_the_original(is_drill: bool) -> None:
    kit = RecoveryKit(repository=Repository(address="/backups", password="old"), state_key="key")
    plan, at = BackupPlan(id="old", kit=kit, schedule="0 3 * * *", keep="7d"), NEW.created_at
    drivers = (DriverConfig(options={"device": one}) for one in ("nas:/bills", "/srv", "tmpfs"))
    mounts = (Mount(target="/a", volume_options=VolumeOptions(driver_config=d)) for d in drivers)
    container = ContainerSpec(image="bills", mounts=tuple(mounts))
    job = build.service("bills", labels={"shoal.schedule": "@daily"}, container_spec=container)
    spec = replace(job.spec, mode=ServiceMode(replicated_job=ReplicatedJob()))
    job = replace(job, spec=spec, job_status=JobStatus(last_execution=at))
    run = build.task(job, node="n1", state=TaskState.RUNNING)
    outside = Alert(id="a", name="a", url="http://chat"), AcmeAccount(id="b", directory="http://ca")
    store = memory_store()
    await store.update(lambda tx: [*map(tx.put, (build.cluster(), plan, job, run, *outside))])
    snapshot = Snapshot(id="", name="", made_at=at, size=0, cluster_id="", plan_id="old")
    recovered = replace(plan, recovery=ClusterRestoreState(snapshot=snapshot, is_drill=is_drill))
    after = finished(build_restored_state(store.view().fork(), NEW, INDEX, recovered))
    schedules = RecoveryGate(CronJobs(), in_drills=True)
    list(schedules.load_state(after))
    acts = (
        after.count(Alert),
        not after.find(AcmeAccount)[0].is_off,
        after.count(Task),
        after.find(Service)[0].job_status.last_execution,
        schedules.is_dirty,
    )
    assert set(map(bool, acts)) == {not is_drill}
    mounts = after.find(Service)[0].spec.task_template.container_spec.mounts
    assert [one.read_only for one in mounts] == [is_drill, False, False]
    assert after.find(BackupPlan)[0].ancestors["old"] == at
