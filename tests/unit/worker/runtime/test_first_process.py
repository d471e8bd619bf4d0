"""Tests how a container's first process is found without the last shim's record."""

import contextlib
import json
import os

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from worker.runtime import first_process, state_file
from worker.runtime.cgroups.base import paths_by_name
from worker.runtime.first_process import Process
from worker.runtime.oci import bundle
from worker.runtime.shim import restore

INIT = Process(1200, 1, 5000, "sh")
CHILD = Process(1201, 1200, 5000, "sleep")
EXEC = Process(1300, 1, 5900, "sh")
RECORD = state_file.ProcessRecord(1200, 5000, "boot", 7)


def first(processes, kept, *, missing=False):
    return first_process.find_first_process(processes, kept, missing=missing)


def test_without_a_record_the_oldest_process_is_the_first():
    assert first([EXEC, CHILD, INIT], None) == INIT
    assert first([], None) is None


@pytest.mark.parametrize("change", [{}, {"pid": 1290}, {"start_time": 5007}, {"finished_ns": 1}])
def test_one_wrong_digit_in_the_record_does_not_hide_the_process(change):
    assert first([EXEC, CHILD, INIT], RECORD._replace(**change)) == INIT


def test_other_processes_do_not_replace_an_ended_first_process():
    assert first([CHILD, EXEC], RECORD._replace(pid=999)) is None
    assert first([EXEC], RECORD) is None


def test_a_start_interrupted_by_the_shims_death_does_not_count():
    begun = INIT._replace(name="shoal-keeper")
    assert first([begun], None, missing=True) is None
    assert first([INIT], None, missing=True) == INIT


def test_running_processes_are_read_from_proc():
    [own] = first_process.running_processes([os.getpid(), 1 << 30])
    assert own[:3] == (os.getpid(), os.getppid(), state_file.process_start_ticks(os.getpid()))


def test_cgroups_are_found_by_their_names(tmp_path):
    (tmp_path / "own/parent/abc").mkdir(parents=True)
    assert paths_by_name(str(tmp_path)) == {
        "own": "own", "parent": "own/parent", "abc": "own/parent/abc"
    }  # fmt: skip


@pytest.mark.parametrize(
    "damaged", [b'{"pid": 12', b'{"qid": 12}', b'{"pid": 1.2, "start_time": 1, "boot_id": "", '
                b'"started_ns": 1}', b"\xff"],
)  # fmt: skip
def test_a_damaged_record_is_renamed_and_logged(tmp_path, damaged, capsys):
    path = tmp_path / state_file.NAME
    for count in (1, 2):
        path.write_bytes(damaged)
        assert state_file.load(str(tmp_path)) is None
        assert len(list(tmp_path.glob("keeper.json.damaged*"))) == count
    assert str(path) in capsys.readouterr().err


def test_an_empty_record_is_ignored(tmp_path):
    (tmp_path / state_file.NAME).touch()
    assert state_file.load(str(tmp_path)) is None
    assert os.listdir(tmp_path) == [state_file.NAME]


@settings(max_examples=400, derandomize=True)
@given(st.data(), st.integers(1, 255))
def test_a_damaged_byte_in_a_containers_files_does_not_stop_the_shim(tmp_path_factory, data, bits):
    directory = tmp_path_factory.mktemp("container")
    config = bundle.example_config() | {"annotations": {"org.shoal.log.max-size": "10"}}
    config["linux"] |= {"cgroupsPath": "shoal/abc", "devices": [{"path": "/dev/x", "major": 1}]}
    for name, value in (("config.json", config), (state_file.NAME, RECORD._asdict())):
        text = bytearray(json.dumps(value).encode())
        text[data.draw(st.integers(0, len(text) - 1))] ^= bits
        (directory / name).write_bytes(text)
    with contextlib.suppress(ValueError):  # the file may not be valid JSON
        restore.read_plan(str(directory))
    kept = state_file.load(str(directory))
    assert kept is None or not state_file.is_alive(kept)
