"""Checks that a cluster works like the old release until all managers have the new one."""

import datetime as dt
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.base import docker_field_name
from common.model.cluster import Cluster, ClusterSpec
from common.model.node import EngineDescription, Node, NodeDescription, Role
from common.model.service import Service
from common.release_commits import COMMITS
from common.release_versions import FIRST, FLOOR, is_older
from manager.cluster_upgrade import WAIT, ClusterUpgrader, floor_warnings, raise_to_floor
from manager.store import snapshot_codec
from manager.store.change import decode_entry, encode_entry, encode_put
from manager.store.new_fields import (
    NEWEST,
    ClusterTooNew,
    newer_features,
    with_finish_limited,
)
from manager.store.release_gates import GATES, Gate
from manager.store.store import Store
from manager.store.tables import KINDS
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.formats.format_list import RELEASES
from tests.support.formats.format_shapes import describe

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def new_hostname(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `Service.hostname` count as new, because a release may have no new field."""
    monkeypatch.setitem(GATES, "hostname", Gate(NEWEST, "host names", {"Service": ("hostname",)}))
    monkeypatch.setattr("manager.store.view.GATED_KINDS", {"Service"})


def manager(name: str, release: str, role: Role = Role.MANAGER) -> Node:
    engine = EngineDescription(engine_version=release)
    described = NodeDescription(hostname=name, engine=engine)
    return replace(build.node(name), role=role, description=described)


async def store_with(choice: str = "auto", *, release: str = FLOOR, **managers: str) -> Store:
    store = memory_store()
    labels = {} if choice == "auto" else {"shoal.upgrade": choice}
    labels = with_finish_limited(labels, build.cluster(release=release))

    def write(tx: Any) -> None:
        tx.put(build.cluster(release=release, spec=ClusterSpec(name="default", labels=labels)))
        for name, version in managers.items():
            tx.put(manager(name, version))
        tx.put(manager("worker", FLOOR, Role.WORKER))

    await store.update(write)
    return store


async def release_after(store: Store, loop: ClusterUpgrader, passed: dt.timedelta) -> str:
    await store.update(lambda tx: loop.reconcile(tx, NOW + passed))
    [cluster] = store.view().find(Cluster)
    return cluster.release


@pytest.mark.parametrize(
    ("choice", "m3", "releases"),
    [
        ("auto", NEWEST, [FLOOR, FLOOR, NEWEST]),
        ("finish", NEWEST, [NEWEST, NEWEST, NEWEST]),
        ("hold", NEWEST, [FLOOR, FLOOR, FLOOR]),
        ("auto", FLOOR, [FLOOR, FLOOR, FLOOR]),
        ("finish", FLOOR, [FLOOR, FLOOR, FLOOR]),
    ],
)
async def test_the_cluster_is_upgraded_after_all_its_managers(
    choice: str, m3: str, releases: list[str]
) -> None:
    store, loop = await store_with(choice, m1=NEWEST, m2=NEWEST, m3=m3), ClusterUpgrader()
    moments = (0 * WAIT, WAIT - MINUTE, WAIT)
    assert [await release_after(store, loop, passed) for passed in moments] == releases


async def test_finish_waits_for_the_last_manager_under_any_leader_and_is_then_spent() -> None:
    store = await store_with("finish", m1=NEWEST, m2=FLOOR)
    assert await release_after(store, ClusterUpgrader(), 0 * MINUTE) == FLOOR
    await store.update(lambda tx: tx.put(manager("m2", NEWEST)))
    assert await release_after(store, ClusterUpgrader(), MINUTE) == NEWEST
    assert store.view().find(Cluster)[0].spec.labels == {}


@pytest.mark.parametrize("more", [{}, {"x-shoal.finish_for": FLOOR}])
async def test_the_finish_of_an_earlier_upgrade_leaves_time_for_a_downgrade(more) -> None:
    store, loop = await store_with(m1=NEWEST), ClusterUpgrader()
    [cluster] = store.view().find(Cluster)
    spec = replace(cluster.spec, labels={"shoal.upgrade": "finish", "team": "a"} | more)
    await store.update(lambda tx: tx.put(replace(cluster, spec=spec)))
    assert await release_after(store, loop, 0 * MINUTE) == FLOOR
    assert store.view().find(Cluster)[0].spec.labels == {"team": "a"}
    assert await release_after(store, loop, WAIT) == NEWEST


@pytest.mark.parametrize(("choice", "kept"), [("finish", {}), ("hold", {"shoal.upgrade": "hold"})])
def test_without_an_upgrade_only_hold_is_stored(choice: str, kept: dict[str, str]) -> None:
    assert with_finish_limited({"shoal.upgrade": choice}, build.cluster(release=NEWEST)) == kept


async def test_the_wait_for_the_upgrade_restarts_if_a_manager_is_downgraded() -> None:
    store, loop = await store_with(m1=NEWEST, m2=NEWEST), ClusterUpgrader()
    assert await release_after(store, loop, 0 * MINUTE) == FLOOR
    assert loop.wake_at == NOW + WAIT
    await store.update(lambda tx: tx.put(manager("m2", FLOOR)))
    assert await release_after(store, loop, MINUTE) == FLOOR
    assert loop.wake_at is None
    await store.update(lambda tx: tx.put(manager("m2", NEWEST)))
    assert await release_after(store, loop, 2 * MINUTE) == FLOOR
    assert loop.wake_at == NOW + 2 * MINUTE + WAIT


@pytest.mark.parametrize(
    ("choice", "m2", "advice"),
    [
        ("auto", FLOOR, f"install release {NEWEST} on m2"),
        ("auto", NEWEST, "upgraded soon"),
        ("hold", NEWEST, "swarm update --upgrade finish"),
    ],
)
@pytest.mark.usefixtures("new_hostname")
async def test_new_fields_are_refused_before_the_cluster_is_upgraded(
    choice: str, m2: str, advice: str
) -> None:
    store = await store_with(choice, m1=NEWEST, m2=m2)
    with pytest.raises(Conflict, match=advice):
        await store.update(lambda tx: tx.put(replace(build.service("db"), hostname="db")))
    assert not store.view().find(Service)


@pytest.mark.usefixtures("new_hostname")
async def test_new_fields_are_stored_after_the_cluster_is_upgraded() -> None:
    store = await store_with(release=NEWEST, m1=NEWEST)
    await store.update(lambda tx: tx.put(replace(build.service("db"), hostname="db")))
    assert store.view().find(Service)[0].hostname == "db"


@pytest.mark.parametrize(("before", "after"), [(FIRST, FLOOR), (FLOOR, FLOOR), (NEWEST, NEWEST)])
async def test_old_data_goes_to_the_floor_whatever_is_stored_about_nodes(before, after) -> None:
    store = await store_with("hold", release=before, m1=FIRST, m2=FIRST)
    warnings = " ".join(floor_warnings(store.view()))
    assert ("install release 0.2.0" in warnings) == (before == FIRST)
    await store.update(raise_to_floor)
    assert store.view().find(Cluster)[0].release == after
    assert not floor_warnings(store.view())


async def test_a_daemon_refuses_a_cluster_of_a_later_release() -> None:
    later = build.cluster(release="99.0.0")
    with pytest.raises(ClusterTooNew, match=r"install release 99\.0\.0 or later"):
        decode_entry(encode_entry([encode_put(later)]))
    record = msgspec.msgpack.encode(("cluster", later))
    decoder = snapshot_codec.SnapshotDecoder()
    with pytest.raises(ClusterTooNew):
        decoder.add_chunk(snapshot_codec.MAGIC + len(record).to_bytes(4, "big") + record)


def test_the_cluster_is_the_first_object_of_a_snapshot() -> None:
    """A snapshot begins with the cluster object, so that older daemons stop with a clear error.

    Otherwise, they would report damage.
    """
    assert KINDS[0].type is Cluster


# New fields that are missing only for a moment, or do no harm if they are: (kind, path).
WRITTEN_AGAIN: set[tuple[str, str]] = {
    ("task", "Status.UnwrittenVolumes"),
    ("task", "Status.BootS"),
}


@pytest.mark.parametrize("release", [one for one in COMMITS if not is_older(one, FLOOR)])
def test_every_field_that_an_accepted_release_lacks_has_a_later_gate(release: str) -> None:
    released = msgspec.json.decode((RELEASES / f"{release}.json").read_bytes())
    gates = [gate for gate in GATES.values() if is_older(release, gate.release)]
    present = describe({f"{kind.name} in the store": kind.type for kind in KINDS})
    new, listed = set(), set()
    for kind in KINDS:
        gated = {path for gate in gates for path in gate.fields.get(kind.type.__name__, ())}
        if f"{kind.name} in the store" not in released["formats"]:
            # A new kind is refused as a whole, by a field that each of its objects has.
            required = {field.name for field in msgspec.structs.fields(kind.type) if field.required}
            assert required & gated
            continue
        types = (
            document["formats"][f"{kind.name} in the store"] for document in (released, present)
        )
        new |= {(kind.name, path) for path in added(released, present, *types)}
        for field in gated:
            # The field is new with the first of its parents that is new.
            parts = [docker_field_name(part) for part in field.split(".")]
            paths = [".".join(parts[:count]) for count in range(1, len(parts) + 1)]
            listed.add((kind.name, next((p for p in paths if (kind.name, p) in new), paths[-1])))
    assert new - WRITTEN_AGAIN == listed
    if release == FLOOR:
        assert new >= WRITTEN_AGAIN


def added(released: Any, present: Any, old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Return the paths of fields in the type `new` that `old` does not have.

    Both are JSON descriptions.
    """
    if isinstance(old, list):
        for one, other in zip(old, new, strict=False):
            yield from added(released, present, one, other, path)
    elif isinstance(old, dict) and "struct" in old:
        fields = released["structs"][old["struct"]]["fields"]
        for name, field in present["structs"][new["struct"]]["fields"].items():
            if name in fields:
                yield from added(
                    released, present, fields[name]["type"], field["type"], f"{path}{name}."
                )
            else:
                yield path + name
    elif isinstance(old, dict):
        for key in old.keys() & new.keys():
            yield from added(released, present, old[key], new[key], path)


def test_new_fields_of_nested_structs_are_found() -> None:
    old = {
        "structs": {
            "A": {"fields": {"Is": {"type": {"list": {"struct": "B"}}}}},
            "B": {"fields": {}},
        }
    }
    new = describe({})
    new["structs"] = {**old["structs"], "B": {"fields": {"New": {"type": "str"}}}}
    assert list(added(old, new, {"struct": "A"}, {"struct": "A"})) == ["Is.New"]


@pytest.mark.usefixtures("new_hostname")
def test_unused_new_fields_need_no_upgrade() -> None:
    assert not list(newer_features(build.service("web"), FLOOR))
