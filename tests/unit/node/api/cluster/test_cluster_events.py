"""Tests Docker's events for changes of the cluster."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from common.model.base import Object
from common.model.node import Availability, NodeState
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from common.model.service import UpdateStatus
from manager.store.change import Action, Event
from node.api.app import make_app
from node.api.cluster.events import to_docker_event, visible_events
from tests.support import build
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import memory_store
from worker.engine.events import matches_filters


def make_event(action: Action, new: Object, old: Object | None) -> dict[str, Any] | None:
    event = to_docker_event(Event(action, new, old))
    return event and {"Type": event[0], "Action": event[1], "Actor": event[2], "scope": "swarm"}


def attributes(new: Object, old: Object | None) -> dict[str, str]:
    event = make_event("update" if old is not None else "create", new, old)
    assert event is not None
    found: dict[str, str] = event["Actor"]["Attributes"]
    return found


def test_a_node_event_has_the_old_and_new_state_and_availability() -> None:
    old = build.node("n1")
    new = build.node("n1", state=NodeState.DOWN, availability=Availability.DRAIN)
    assert attributes(new, old) == {
        "name": "n1",
        "state.old": "ready",
        "state.new": "down",
        "availability.old": "active",
        "availability.new": "drain",
    }
    assert attributes(old, None) == {"name": "n1"}
    assert attributes(old, old) == {"name": "n1"}


def test_a_network_event_names_the_driver() -> None:
    network = build.network("net")
    macvlan = replace(network, spec=replace(network.spec, driver="macvlan"))
    assert attributes(network, None) == {"name": "net", "type": "overlay"}
    assert attributes(macvlan, None) == {"name": "net", "type": "macvlan"}


def test_a_service_event_has_the_old_and_new_replicas_and_image() -> None:
    old = build.service("web", replicas=2, image="web:1")
    new = replace(
        build.service("web", replicas=3, image="web:2"),
        update_status=UpdateStatus(state="updating"),
    )
    assert attributes(new, old) == {
        "name": "web",
        "replicas.old": "2",
        "replicas.new": "3",
        "image.old": "web:1",
        "image.new": "web:2",
        "updatestate.new": "updating",
    }


@pytest.mark.parametrize(
    ("kind", "made"),
    [
        ("secret", Secret(id="s1", spec=SecretSpec(name="key", data=b"hidden"))),
        ("config", Config(id="s1", spec=ConfigSpec(name="key", data=b"hidden"))),
    ],
)
def test_events_of_secrets_and_configs_never_contain_the_data(kind: str, made: Object) -> None:
    """Events can be filtered by kind, name and id."""
    for action in ("create", "remove"):
        event = make_event(action, made, None)
        assert event is not None
        assert (event["Type"], event["Action"]) == (kind, action)
        assert event["Actor"] == {"ID": "s1", "Attributes": {"name": "key"}}
        assert matches_filters(event, {kind: ["key"]})
        assert matches_filters(event, {kind: ["s1"], "type": [kind]})
        assert not matches_filters(event, {kind: ["other"]})
        assert not matches_filters(event, {"node": ["key"]})


def test_the_remove_event_of_a_service_is_sent_at_the_request() -> None:
    """It does not wait until the tasks of the service have ended."""
    web = build.service("web")
    leaving = replace(web, pending_delete=True)
    event = make_event("update", leaving, web)
    assert event is not None
    assert event["Action"] == "remove"
    assert make_event("update", leaving, leaving) is None
    assert make_event("remove", leaving, None) is None


def test_tasks_cause_no_cluster_events() -> None:
    assert make_event("create", build.task(), None) is None


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        ({"type": ["service"], "event": ["update"]}, True),
        ({"service": ["web"], "scope": ["swarm"]}, True),
        ({"service": ["service-w"]}, True),  # a part of the id, as `service ls` shows it
        ({"type": ["node"]}, False),
        ({"node": ["web"]}, False),
        ({"container": ["web"]}, False),
    ],
)
def test_service_events_can_be_filtered(filters: dict[str, list[str]], found: bool) -> None:
    web = build.service("web")
    event = make_event("update", web, web)
    assert event is not None
    assert matches_filters(event, filters) is found


@pytest.mark.parametrize(
    ("kind", "value", "found"),
    [
        ("image", "web:1", True),
        ("image", "web", True),  # the tag of the image does not matter
        ("image", "we", False),
        ("image", "sha256:ab", False),
        ("container", "box", True),
        ("container", "c1", True),
        ("container", "bo", False),
        ("volume", "box", False),
    ],
)
def test_the_image_filter_also_finds_events_of_containers(
    kind: str, value: str, found: bool
) -> None:
    about = {"ID": "c123", "Attributes": {"name": "box", "image": "web:1"}}
    event = {"Type": "container", "Action": "start", "Actor": about}
    assert matches_filters(event, {kind: [value]}) is found


def test_image_events_are_found_by_short_id_or_name_without_tag() -> None:
    about = {"ID": "sha256:ab12", "Attributes": {"name": "lan:5000/web:1"}}
    event = {"Type": "image", "Action": "tag", "Actor": about}
    for value in ("sha256:ab", "lan:5000/web:1", "lan:5000/web"):
        assert matches_filters(event, {"image": [value]})
    assert not matches_filters(event, {"image": ["web"]})


@pytest.mark.real_time
async def test_events_since_0_include_all_known_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        api_daemon(tmp_path, monkeypatch) as daemon,
        TestClient(TestServer(make_app(daemon))) as client,
    ):
        daemon.engine.events.publish("volume", "create", "data")
        async with client.get("/events", params={"since": "0"}) as answer:
            assert b'"volume"' in await answer.content.readline()


async def test_a_role_sees_a_removal_that_follows_an_update_at_once() -> None:
    store, web = memory_store(), build.service("web")
    await store.update(lambda tx: tx.put(web))

    async def events():
        await store.update(lambda tx: tx.delete(type(web), web.id))
        yield make_event("update", web, web)
        yield make_event("remove", web, web)

    shown = visible_events(SimpleNamespace(store=store), events())
    assert [event["Action"] async for event in shown] == ["remove"]
