"""Tests which spec a service goes back to, and when new tasks may get it."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import VOLUMES
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from common.model.service import ReplicatedService, ServiceMode
from common.model.task import ConfigReference, ContainerSpec, Placement, SecretReference
from manager.orchestrator import way_back
from manager.orchestrator.reconcile_state import TaskPlan
from manager.specs import revisions
from manager.store.change import PROVISIONAL
from manager.store.tables import Tables
from manager.store.view import Tx
from tests.support import build
from tests.unit.manager.orchestrator.decisions import (
    NOW,
    context,
    in_state,
    past,
    released,
    task,
    tasks_of,
    unplaced,
    with_image,
)

FIVE = ServiceMode(replicated=ReplicatedService(replicas=5))
OFF = Placement(constraints=("node.labels.off==1",))


@pytest.fixture
def view():
    return Tx(Tables(), 0, NOW, PROVISIONAL + 1)


def image(spec):
    return spec.task_template.container_spec.image


def with_template(spec, **fields):
    return replace(spec, task_template=replace(spec.task_template, **fields))


def changed(service, spec):
    target = way_back.rollback_target(service, spec)
    return replace(revisions.with_new_revision(service, spec, "update", NOW), previous_spec=target)


@pytest.mark.parametrize(
    ("images", "state", "target"),
    [
        pytest.param("1+ 2+", "completed", "2", id="the current one has worked"),
        pytest.param("1+ 2", "updating", "1", id="it hangs"),
        pytest.param("1+ 2 3", "paused", "1", id="and so did the one before"),
        pytest.param("1+ 2", "", "1", id="it has never started"),
        pytest.param("1", "updating", "1", id="a first release"),
        pytest.param("1 2", "updating", "1", id="without marks, an update under way is skipped"),
        pytest.param("1 2", "completed", "2", id="but not one that has ended"),
    ],
)
def test_a_release_goes_back_to_the_newest_one_that_has_worked(images, state, target):
    service = released(*images.split(), state=state)
    assert image(way_back.rollback_target(service, with_image(service.spec, "new"))) == target


def test_that_one_is_found_without_a_previous_spec():
    service = replace(released("1+", "2"), previous_spec=None)
    assert image(way_back.rollback_target(service, with_image(service.spec, "new"))) == "1"


@pytest.mark.parametrize(
    ("images", "state", "target"),
    [("1+ 2", "", ("2", 1)), ("1+ 2+", "updating", ("1", 5)), ("1", "updating", ("1", 1))],
)
def test_a_scaling_can_be_undone_unless_an_update_goes_on(images, state, target):
    service = released(*images.split(), state=state)
    found = way_back.rollback_target(service, replace(service.spec, mode=FIVE))
    assert (image(found), found.mode.replicated.replicas) == target


@pytest.mark.parametrize(("state", "restarts"), [("updating", 1), ("paused", 0)])
def test_a_restart_or_rotation_is_kept_unless_it_has_failed(state, restarts):
    service = released("1+")
    service = in_state(changed(service, with_template(service.spec, force_update=1)), state)
    found = way_back.rollback_target(service, with_image(service.spec, "new"))
    assert found.task_template.force_update == restarts


def test_the_way_back_keeps_what_a_rotation_has_changed_in_it():
    service = released("1+", "2", state="paused")
    rotated = with_template(service.previous_spec, force_update=1)
    service = replace(service, previous_spec=rotated)
    assert way_back.rollback_target(service, with_image(service.spec, "new")) == rotated


@pytest.mark.parametrize(
    ("images", "placement", "state", "is_undone"),
    [
        pytest.param("1 1", None, "", True, id="switched on again"),
        pytest.param("1 1", None, "updating", False, id="the constraint has hung an update"),
        pytest.param("1 1", Placement(constraints=("node.id==n1",)), "", False, id="a typo's fix"),
        pytest.param("1 2", None, "", False, id="with a new image"),
        pytest.param("2 2", None, "", False, id="with an image that has never run"),
    ],
)
def test_only_a_mere_switch_goes_back_to_a_spec_without_nodes(images, placement, state, is_undone):
    service = released("1+", global_=True)
    off, on = (with_image(service.spec, one) for one in images.split())
    service = changed(service, with_template(off, placement=OFF))
    service = in_state(service, state) if state else service
    found = way_back.rollback_target(service, with_template(on, placement=placement))
    assert (found.task_template.placement == OFF) == is_undone


@pytest.mark.parametrize(
    ("images", "state", "more", "before"),
    [
        pytest.param("1+ 2", "updating", {}, "1", id="an update is under way"),
        pytest.param("1+ 2+", "updating", {}, None, id="all of its replicas have served"),
        pytest.param("1+ 2", "completed", {}, None, id="it has ended"),
        pytest.param("1 2", "updating", {}, None, id="the earlier spec is no better"),
        pytest.param("1 2", "paused", {}, "1", id="this one has failed"),
        pytest.param("1", "paused", {}, None, id="there is none"),
        pytest.param("1 2", "", {"holds_spec": True}, "1", id="a migration has to run first"),
    ],
)
def test_slots_that_an_update_has_not_reached_get_the_earlier_spec(
    view, images, state, more, before
):
    service = released(*images.split(), state=state)
    known = context(service, before=context(released("outdated")), **more)
    found = way_back.with_way_back(known, view).before
    assert (found and image(found.service.spec)) == before


def test_the_rollback_of_a_stack_starts_no_task_of_the_release_that_it_leaves(view):
    service = released("1+", "2", state="updating")
    service = replace(service, revision=replace(service.revision, cause="rollback"))
    assert way_back.before_update(service, view) is None


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ({"networks": ["back", "host"]}, ""),
        ({"secrets": (SecretReference(secret_id="key", secret_name="key"),)}, ""),
        ({"configs": (ConfigReference(config_id="site", config_name="site"),)}, ""),
        ({"networks": ["gone"]}, "network gone"),
        ({"secrets": (SecretReference(secret_id="gone", secret_name="key"),)}, "secret key"),
        ({"configs": (ConfigReference(config_id="gone", config_name="site"),)}, "config site"),
    ],
)
def test_a_spec_is_not_used_if_a_part_of_it_is_gone(view, settings, missing):
    view.put(build.network(id="back"))
    view.put(Secret(id="key", spec=SecretSpec(name="key")))
    view.put(Config(id="site", spec=ConfigSpec(name="site")))
    if "networks" not in settings:
        settings = {"container_spec": ContainerSpec(**settings)}
    service = released("1+", "2", **settings)
    assert way_back.removed_part(view, service.previous_spec) == missing
    assert (way_back.with_previous_spec(service, view) is None) == bool(missing)


def test_so_are_the_networks_of_old_clients(view):
    spec = build.service(networks=["gone"]).spec
    old = replace(with_template(spec, networks=()), networks=spec.task_template.networks)
    assert way_back.removed_part(view, old) == "network gone"


def test_a_spec_without_a_container_lacks_nothing(view):
    assert not way_back.removed_part(view, with_template(build.service().spec, container_spec=None))


VOLUME = Mount(type="volume", source="data", target="/data")
OWN = replace(VOLUME, source="data-{{.Task.Slot}}")
SERVER = replace(VOLUME, volume_options=VolumeOptions(driver_config=DriverConfig(name="nfs")))
BIND = Mount(type="bind", source="/srv/data", target="/data")
TOGETHER = [task("n1"), task("n1", image="1")]
APART = [task("n1"), task("n2", image="1")]

# Case -> the mount, the slots, further settings, and whether a replica may still go back
FILES = {
    "none has started on them": (VOLUME, [task("n1", image="1")], {}, True),
    "all have": (OWN, [task("n1"), task("n2")], {}, False),
    "they share a volume": (VOLUME, TOGETHER, {}, False),
    "or a directory": (BIND, TOGETHER, {}, False),
    "the other has just lost its task": (VOLUME, [task("n1"), past("n1", image="1")], {}, False),
    "it has lost it elsewhere": (VOLUME, [task("n1"), past("n2", image="1")], {}, True),
    "the other has no node": (VOLUME, [task("n1"), unplaced(image="1")], {}, False),
    "the other has moved": (VOLUME, [task("n1"), [APART[1], past("n1", age=9)]], {}, True),
    "each has its own": (OWN, TOGETHER, {}, True),
    "each node has its own": (VOLUME, APART, {}, True),
    "and its own directory": (BIND, APART, {}, True),
    "they share a file server": (SERVER, APART, {}, False),
    "or a mounted directory": (BIND, APART, {"labels": {VOLUMES: "anywhere"}}, False),
    "a volume may start empty anywhere": (VOLUME, APART, {"labels": {VOLUMES: "anywhere"}}, True),
}


def may_go_back(view, mount, slots, settings, of=None, **more):
    container = ContainerSpec(image="1", mounts=(mount,))
    service = released("1+", "2", state="updating", container_spec=container, **settings)
    known = way_back.with_way_back(context(service, **more), view)
    task_plan = TaskPlan(tasks_of(service, slots))
    if of is not None:
        *others, last = task_plan.slots().values()
        task_plan = TaskPlan(last.tasks, of=of, slots_elsewhere=lambda: others)
    return way_back.unless_files_are_touched(known, task_plan, view).before is not None


@pytest.mark.parametrize("case", FILES)
def test_no_replica_goes_back_on_files_that_the_new_spec_may_have_upgraded(view, case):
    *situation, expected = FILES[case]
    assert may_go_back(view, *situation) == expected


@pytest.mark.parametrize("case", [case for case in FILES if case != "all have"])
def test_a_partial_pass_of_a_large_service_asks_the_other_slots(view, case):
    *situation, expected = FILES[case]
    assert may_go_back(view, *situation, of=60) == expected


@pytest.mark.parametrize("more", [{"of": 60}, {"holds_spec": True}], ids=["partial", "migration"])
def test_the_earlier_spec_stays_where_the_slots_do_not_decide(view, more):
    assert may_go_back(view, OWN, [task("n1")], {}, **more)


def test_a_return_to_the_same_release_has_no_way_back_on_files_of_the_one_between(view):
    container = ContainerSpec(image="1", mounts=(VOLUME,))
    service = released("1+", "2", state="paused", container_spec=container)
    again = with_template(service.previous_spec, force_update=1)
    service = in_state(changed(service, again), "updating")
    known = way_back.with_way_back(context(service), view)
    task_plan = TaskPlan(tasks_of(service, [task("n1", image="2"), task("n1", image="1")]))
    assert known.before is not None
    assert way_back.unless_files_are_touched(known, task_plan, view).before is None
