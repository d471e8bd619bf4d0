"""Tests the records of changes, the size of the audit log, and its search."""

import datetime as dt
import random
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.access_control import AccessRole, Caller
from common.model.audit import AuditPage, AuditRecord
from common.model.caller_context import acting_as
from common.model.extension_labels import STACK
from common.model.secret import SecretSpec
from common.model.service import ReplicatedService, ServiceMode, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, FileTarget, SecretReference, TaskSpec
from manager.audit import storage
from manager.audit.search import AuditQuery, search_audit_log
from manager.store.store import Store
from tests.support import build
from tests.support.api_daemon import manager_on
from tests.support.fakes.memory_proposer import memory_store

ANN = Caller(name="ann", via="user", role=AccessRole.ADMIN, stacks=("*",))
NOW = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)  # before the time of the leader


async def cluster(**settings: Any) -> tuple[Store, Any]:
    store = memory_store()
    await store.update(lambda tx: [tx.put(build.cluster(**settings)), tx.put(build.node("n1"))])
    return store, manager_on(store, IdGenerator(random.Random(1))).api


def web(name: str = "web", **container: Any) -> ServiceSpec:
    template = TaskSpec(container_spec=ContainerSpec(**{"image": "web:1"} | container))
    return ServiceSpec(name=name, task_template=template)


def found(store: Store, reader: Caller = ANN, **query: Any) -> list[AuditRecord]:
    return search_audit_log(store.view(), AuditQuery(**{"limit": 10_000} | query), reader)


def told(store: Store) -> list[tuple[str, ...]]:
    return [(f"{one.action} {one.kind} {one.name}", *one.changes) for one in found(store)]


async def test_the_life_of_a_service_is_recorded_with_its_differences() -> None:
    store, api = await cluster()
    second = replace(
        web(image="web:2", env=("A=2", "C=3"), args=("-v",)),
        mode=ServiceMode(replicated=ReplicatedService(replicas=0)),
    )
    with acting_as(ANN):
        service = await api.services.create(web(env=("A=1", "B=1")))
    with acting_as(replace(ANN, name="bob")):
        for _ in range(2):  # the second time, nothing changes
            service = await api.services.update("web", service.version.index, second)
        await api.services.update("web", service.version.index, second, rollback_to=1)
        assert [one.by for one, _ in api.services.history("web")] == ["bob", "bob", "ann"]
        await api.services.remove("web")
    created, updated, rolled_back, removed = told(store)
    assert created == ("create service web", "Image: web:1", "Env: added A, B", "Replicas: 1")
    assert updated[1:] == (
        "Revision: 2",
        "Image: web:1 → web:2",
        "Args: set",
        "Env: added C; changed A; removed B",
        "Replicas: 1 → 0",
    )
    assert rolled_back[:2] == ("update service web", "Revision: 3 (rollback to 1)")
    assert removed == ("remove service web",)
    assert [one.who for one in found(store)] == ["ann", "bob", "bob", "bob"]


async def test_a_new_version_of_a_secret_is_an_update_of_it_and_of_its_services() -> None:
    store, api = await cluster()
    secret = await api.secrets.create(SecretSpec(name="key", data=b"1"))
    reference = SecretReference(secret_id=secret.id, secret_name="key", file=FileTarget(name="k"))
    await api.services.create(web(secrets=(reference,)))
    assert told(store) == []  # the cluster's own changes have no caller
    with acting_as(ANN):
        await api.secrets.rotate("key", SecretSpec(data=b"2"))
    assert told(store) == [
        ("update secret key", "DataVersion: 1 → 2", "Data: changed"),
        (
            "update service web",
            "Revision: 2 (secret key, version 2)",
            "Secrets: changed (SecretName=key)",
        ),
    ]
    assert api.services.history("web")[0][0].by == "ann"


async def test_records_are_in_the_entry_of_their_changes_and_have_the_stack() -> None:
    store, api = await cluster()
    before = store.version
    with acting_as(ANN):
        await api.stacks.deploy(StackSpec(name="shop", services=(web("shop_a"), web("shop_b"))))
        assert store.version == before + 1
        await api.services.create(web())
        await api.services.create(replace(web("other"), labels={STACK: "blog"}))
    for stacks, names in (
        (("shop",), ["shop_a", "shop_b", "shop"]),
        (("*",), ["shop_a", "shop_b", "shop", "web", "other"]),
        (("none",), []),
    ):
        reader = Caller(name="v", via="access", role=AccessRole.VIEW, stacks=stacks)
        assert [one.name for one in found(store, reader)] == names
    assert len(found(store)) == 5


def record(second: int = 0, **fields: Any) -> AuditRecord:
    usual = {"who": "ann", "via": "user", "action": "exec", "kind": "container"}
    return AuditRecord(time=NOW + dt.timedelta(seconds=second), **usual | fields)


def noise(count: int, **fields: Any) -> Iterator[AuditRecord]:
    rng = random.Random(1)
    for second in range(count):
        yield record(second, changes=(rng.randbytes(rng.randrange(900)).hex(),), **fields)


@pytest.mark.parametrize("refused", [False, True])
async def test_a_flood_keeps_to_its_size_and_pushes_out_only_its_own_oldest(refused: bool) -> None:
    store, api = await cluster()
    with acting_as(ANN):
        await api.services.create(web())
    await store.update(lambda tx: storage.append_from_node(tx, "n1", [record(refused=not refused)]))
    flood = list(noise(7000, refused=refused, name="flood"))
    for begin in range(0, len(flood), 30):
        some = flood[begin : begin + 30]
        await store.update(lambda tx, some=some: storage.append_from_node(tx, "n1", some))
    most = storage.BYTES_MAX[storage.REFUSALS if refused else storage.REQUESTS]
    assert 0.8 * most < sum(len(page.records) for page in store.view().all(AuditPage)) < most
    kept = [one.time for one in found(store, object="flood")]
    assert kept == [one.time for one in flood[-len(kept) :]]
    assert len(found(store)) == len(kept) + 2


async def test_a_node_cannot_speak_for_another_one() -> None:
    store, _ = await cluster()
    await store.update(lambda tx: storage.append_from_node(tx, "w9", [record(node="m1")]))
    assert [one.node for one in found(store)] == ["w9"]


@pytest.mark.parametrize(
    ("query", "seconds"),
    [
        ({}, [0, 1, 2, 3]),
        ({"limit": 2}, [2, 3]),
        ({"who": "bob"}, [1]),
        ({"stack": "shop"}, [2]),
        ({"kind": "image"}, [3]),
        ({"action": "pull"}, [3]),
        ({"object": "web"}, [0]),
        ({"object": "abcd"}, [2]),
        ({"object": "a"}, []),
        ({"refused": True}, [1]),
        ({"refused": False, "limit": 3}, [0, 2, 3]),
        ({"since": NOW + dt.timedelta(seconds=2)}, [2, 3]),
        ({"until": NOW + dt.timedelta(seconds=2), "limit": 1}, [1]),
    ],
)
async def test_filters(query: dict[str, Any], seconds: list[int]) -> None:
    store, _ = await cluster()
    records = [
        record(0, name="web"),
        record(1, who="bob", refused=True),
        record(2, stack="shop", id="abcdef"),
        record(3, kind="image", action="pull"),
    ]
    await store.update(lambda tx: storage.append_from_node(tx, "n1", records))
    assert [one.time.second for one in found(store, **query)] == seconds


@pytest.mark.parametrize("time", ["2030-01-01T00:00:00", "9999-01-01T00:00:00+00:00"])
async def test_a_nodes_record_cannot_break_the_list_or_stay_on_top(time: str) -> None:
    store, api = await cluster()
    when = dt.datetime.fromisoformat(time)
    record = AuditRecord(time=when, who="x" * 60_000, via="user", action="exec", kind="container")
    await store.update(lambda tx: storage.append_from_node(tx, "n1", [record]))
    with acting_as(ANN):
        await api.services.create(web())
    reported, made = sorted(found(store), key=lambda one: one.who, reverse=True)
    assert len(reported.who) < 1000
    assert reported.time <= made.time
