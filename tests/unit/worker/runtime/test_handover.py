"""Tests the data that a shim passes to its new code, perhaps of a later release."""

import json

import pytest

from worker.runtime.plan import Log
from worker.runtime.shim import handover
from worker.runtime.shim.handover import (
    ContainerState,
    Output,
    ProcessState,
    ShimState,
    StdioState,
    ViewerState,
    WaitingLog,
)
from worker.runtime.state_file import Record

EVERY_BYTE = bytes(range(256))
STDIO = StdioState(
    outputs=((1, 10), (2, 11)),
    input=12,
    input_queue=EVERY_BYTE,
    viewers=(ViewerState(13, (1, 2), stdin=True, queue=(b"\x01out", EVERY_BYTE)),),
    waiting_log=WaitingLog((Output(1, EVERY_BYTE, 5),), dropped=3, dropped_ns=6),
)
CONTAINER = ContainerState(
    id="c1",
    record=Record(7, 8, "boot", 9),
    cgroup="shoal/c1",
    own_pids=True,
    stdio=STDIO,
    process=ProcessState(7, 14),
    execs=(("e1", ProcessState(20, 15, mine=False)),),
    log=Log(max_size=100, max_files=2, compress=True, buffer=50),
    oom=(16, 17),
)
ENDED = ContainerState("c2", Record(1, 2, "boot", 3, 4, 137), "", False, StdioState())
STATE = ShimState("/run", "/containers", "/sys/fs/cgroup", 1024, 3, 4, True, (CONTAINER, ENDED))


def test_the_shims_state_survives_encoding() -> None:
    assert handover.decode(handover.encode(STATE)) == STATE


def test_all_descriptors_of_the_shims_state_are_listed() -> None:
    assert handover.descriptors(STATE) == [3, 4, *range(10, 18)]


def test_unknown_and_missing_optional_fields_are_accepted() -> None:
    fields = json.loads(handover.encode(STATE))
    fields["containers"][0]["stdio"]["later"] = fields["later"] = 1
    del fields["containers"][0]["oom"], fields["subreaper"]
    found = handover.decode(json.dumps(fields).encode())
    assert found == STATE._replace(subreaper=False, containers=(CONTAINER._replace(oom=()), ENDED))


def test_a_shim_state_of_a_later_version_is_refused() -> None:
    fields = json.loads(handover.encode(STATE)) | {"version": handover.VERSION + 1}
    with pytest.raises(handover.UnknownVersion, match="has version 2, and this release knows 1"):
        handover.decode(json.dumps(fields).encode())


def test_the_error_names_a_missing_required_field() -> None:
    fields = json.loads(handover.encode(STATE))
    del fields["containers"][0]["record"]
    with pytest.raises(ValueError, match="record"):
        handover.decode(json.dumps(fields).encode())
    with pytest.raises(ValueError, match="version"):
        handover.decode(b"{}")
