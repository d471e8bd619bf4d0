"""Tests how a service stays on the node that has its volume."""

import pytest

from common.errors import Conflict
from common.model.mounts import Mount
from common.model.service import CompanionVolume, Service
from common.model.task import ContainerSpec
from manager.specs.outdated_tasks import constraints
from manager.store.tables import Tables
from manager.store.view import View
from manager.volume_operations.change_types import Move
from manager.volume_operations.move_plan import check_constraints, spec_after_move
from tests.support import build

OLD = build.node("old", id="1", labels={"disk": "ssd"})
NEW = build.node("new", id="2", labels={"disk": "ssd", "zone": "b"})
MOVE = Move(
    id="m", source="1", destination="2", volumes=(CompanionVolume(name="data", old_name=""),)
)


def after_move(service: Service) -> tuple[str, ...]:
    return constraints(spec_after_move(View(Tables(), 0), service, MOVE, OLD, NEW).task_template)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((), ("node.id==2",)),
        (("node.hostname==old",), ("node.hostname==new",)),
        (
            ("node.hostname == OLD", "node.role!=manager"),
            ("node.hostname==new", "node.role!=manager"),
        ),
        (("node.id==1",), ("node.id==2",)),
        (("node.labels.disk==ssd",), ("node.labels.disk==ssd", "node.id==2")),
        (("node.hostname!=other",), ("node.hostname!=other", "node.id==2")),
    ],
)
def test_the_constraints_of_a_moved_service_name_the_new_node(
    before: tuple[str, ...], after: tuple[str, ...]
) -> None:
    assert after_move(service_with("data", *before)) == after
    # A volume that has a home needs no further constraint.
    assert after_move(service_with("data", *before, replicas=1)) == after[: len(before)]


def service_with(volume: str, *texts: str, replicas: int = 2) -> Service:
    container = ContainerSpec(image="db:1", mounts=(Mount(type="volume", source=volume),))
    return build.service("db", container_spec=container, constraints=texts, replicas=replicas)


@pytest.mark.parametrize(
    ("volume", "before", "after"),
    [
        ("data", (), ("node.id==2",)),
        (
            "data",
            ("node.hostname==old", "node.labels.a==b"),
            ("node.hostname==new", "node.labels.a==b"),
        ),
        (
            "data",
            ("node.labels.disk!=x", "node.labels.zone!=b"),
            ("node.labels.disk!=x", "node.labels.zone!=b", "node.id==2"),
        ),
        ("data", ("node.hostname==third",), ("node.hostname==third",)),
        ("other", ("node.hostname==old",), ("node.hostname==old",)),
    ],
)
def test_earlier_specs_are_changed_only_if_they_would_use_the_old_copy(
    volume: str, before: tuple[str, ...], after: tuple[str, ...]
) -> None:
    assert after_move(service_with(volume, *before)) == after


@pytest.mark.parametrize("text", ["node.labels.zone==a", "node.hostname in (old, older)", "x"])
def test_a_move_is_refused_if_the_new_node_does_not_meet_a_constraint(text: str) -> None:
    with pytest.raises(Conflict, match="db may not run on new: its constraint"):
        check_constraints(build.service("db", constraints=[text]), OLD, NEW)
