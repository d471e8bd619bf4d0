"""Tests how values in container requests are read: detach keys, times, updates, columns of ps."""

import datetime as dt
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from common.docker import detach_keys
from common.errors import Invalid, NotFound
from common.model.container import ContainerConfig, HostConfig, RestartPolicy
from node.api.containers.archive import committed_image_config
from node.api.containers.containers import container_sizes
from node.api.server import params
from worker.engine import stats_and_top
from worker.engine.config import devices
from worker.engine.config.container_update import ContainerUpdate, apply_update

NOW = dt.datetime(2024, 5, 1, 12, tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("text", "sent"),
    [("", b"\x10\x11"), ("ctrl-a,b", b"\x01b"), ("ctrl-@,ctrl-[", b"\x00\x1b"), ("x", b"x")],
)
def test_detach_keys_are_converted_to_control_characters(text: str, sent: bytes) -> None:
    assert detach_keys.parse_detach_keys(text) == sent


@pytest.mark.parametrize("text", ["ctrl-", "ctrl-A", "alt-x", "a,,b", "é"])
def test_invalid_detach_keys_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="detach key"):
        detach_keys.parse_detach_keys(text)


@pytest.mark.parametrize(
    ("pieces", "passed", "left"),
    [
        ([b"ls\x10\x11"], b"ls", True),
        ([b"ls\x10", b"\x11rest"], b"ls", True),
        ([b"\x10", b"\x10", b"x"], b"\x10\x10x", False),
        ([b"\x10", b"x\x11"], b"\x10x\x11", False),
    ],
    ids=["at once", "in two pieces", "begun twice", "broken off"],
)
def test_the_detach_sequence_is_found_in_the_input(
    pieces: list[bytes], passed: bytes, left: bool
) -> None:
    escape = detach_keys.DetachKeyScanner(detach_keys.DEFAULT)
    found = [escape.feed(piece) for piece in pieces]
    assert b"".join(data for data, _ in found) == passed
    assert any(done for _, done in found) == left


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("24h", NOW - dt.timedelta(days=1)),
        ("1h30m", NOW - dt.timedelta(minutes=90)),
        ("1714521600", dt.datetime(2024, 5, 1, tzinfo=dt.UTC)),
        ("2024-05-01", dt.datetime(2024, 5, 1).astimezone()),
        ("2024-05-01T01:00:00+01:00", dt.datetime(2024, 5, 1, tzinfo=dt.UTC)),
    ],
)
def test_times_can_be_durations_timestamps_or_dates(text: str, moment: dt.datetime) -> None:
    assert params.parse_filter_time(text, NOW) == moment


@pytest.mark.parametrize("text", ["", "yesterday", "5 minutes", "9" * 20, "9" * 9 + "h"])
def test_invalid_times_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="is not a time"):
        params.parse_filter_time(text, NOW)


def test_a_container_update_changes_only_the_given_fields() -> None:
    old = HostConfig(memory=32 << 20, cpu_shares=512, restart_policy=RestartPolicy(name="always"))
    new = apply_update(old, ContainerUpdate(memory=64 << 20, pids_limit=0), 0)
    assert (new.memory, new.cpu_shares, new.pids_limit) == (64 << 20, 512, -1)
    assert new.restart_policy.name == "always"


def test_an_update_removes_the_limits_of_disks_that_are_left_out() -> None:
    def rates(*minors: int) -> dict[str, object]:
        rows = [{"major": 8, "minor": minor, "rate": 5} for minor in minors]
        return {"throttleReadBpsDevice": rows} if rows else {}

    assert devices.block_io_changes(rates(1), rates(1, 2)) == rates(1, 2)
    lifted = {"major": 8, "minor": 1, "rate": 0}
    kept = {"major": 8, "minor": 2, "rate": 5}
    assert devices.block_io_changes(rates(1, 2), rates(2)) == {
        "throttleReadBpsDevice": [lifted, kept]
    }
    assert devices.block_io_changes(rates(1), {"weight": 7}) == {
        "weight": 7,
        "throttleReadBpsDevice": [lifted],
    }
    one, other = HostConfig(memory=5), HostConfig(memory=6)
    assert devices.has_same_io_limits(one, other)
    assert not devices.has_same_io_limits(one, HostConfig(blkio_weight=6))


@pytest.mark.parametrize(
    ("host", "update", "complaint"),
    [
        (HostConfig(memory=8 << 20, memory_swap=9 << 20), {"memory": 64 << 20}, "memoryswap"),
        (HostConfig(cpu_quota=1000), {"nano_cpus": 10**9}, "NanoCpus"),
        (
            HostConfig(auto_remove=True),
            {"restart_policy": RestartPolicy(name="always")},
            "AutoRemove",
        ),
    ],
)
def test_container_updates_with_conflicting_settings_are_refused(
    host: HostConfig, update: dict[str, object], complaint: str
) -> None:
    with pytest.raises(Invalid, match=complaint):
        apply_update(host, ContainerUpdate(**update), 0)  # type: ignore[arg-type]


def test_top_shows_only_processes_of_the_container() -> None:
    text = "  PID COMMAND\n    1 init a\n   17 sh -c true\n"
    assert stats_and_top.parse_ps_output(text, {"17"}) == {
        "Titles": ["PID", "COMMAND"],
        "Processes": [["17", "sh -c true"]],
    }
    with pytest.raises(Invalid, match="PID"):
        stats_and_top.parse_ps_output("COMMAND\nsh\n", {"17"})


def test_a_commit_adds_variables_and_labels_to_those_of_the_container() -> None:
    box: Any = SimpleNamespace(config=ContainerConfig(env=("PATH=/x", "A=1"), labels={"a": "1"}))
    found = committed_image_config(box, ContainerConfig(env=("A=2",), labels={"b": "2"}))
    assert found == {"Env": ["A=2", "PATH=/x"], "Labels": {"a": "1", "b": "2"}}


def test_a_time_without_a_zone_is_local_time() -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        found = params.parse_filter_time("2024-05-01T21:00:00", NOW)
    time.tzset()
    assert found == NOW


async def test_a_container_whose_image_is_lost_has_a_size() -> None:
    daemon = Mock()
    daemon.engine.files.writable_layer_size = AsyncMock(return_value=7)
    daemon.images.get.side_effect = NotFound("No such image")
    assert await container_sizes(daemon, Mock()) == {"SizeRw": 7, "SizeRootFs": 7}


def test_a_commit_with_an_entrypoint_does_not_inherit_the_command() -> None:
    box: Any = SimpleNamespace(config=ContainerConfig(cmd=("sleep", "9")))
    assert list(committed_image_config(box, ContainerConfig(entrypoint=("app",)))) == ["Entrypoint"]
