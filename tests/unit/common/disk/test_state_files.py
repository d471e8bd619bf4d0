"""Checks that damage to a small state file loses nothing, and that the file is kept."""

import json
import logging
import os

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.disk import state_files

TEXT = "nothing is missing"


class Example(msgspec.Struct, frozen=True):
    name: str
    labels: dict[str, str] = {}


VALUE = Example("data", {"owner": "Zoë", "crc32": "12345678"})


def parse(data):
    return state_files.decode(data, Example)


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "volume.json"
    state_files.create(path, state_files.encode(VALUE))
    return path


def names(path):
    return sorted(each.name for each in path.parent.iterdir())


@pytest.mark.parametrize("value", [VALUE, Example("x"), Example("x", {"crc32": "1234567"})])
def test_values_with_and_without_a_checksum_are_read(value):
    assert parse(state_files.encode(value)) == value
    assert parse(msgspec.json.encode(value)) == value  # the format of releases before 0.2.0


def test_other_releases_can_read_the_file():
    read = json.loads(state_files.encode(VALUE))
    assert read.pop("crc32")
    assert read == {"name": "data", "labels": VALUE.labels}
    assert msgspec.json.decode(state_files.encode(VALUE), type=Example) == VALUE


@settings(max_examples=300, derandomize=True)
@given(place=st.integers(0, len(state_files.encode(VALUE)) - 1), bits=st.integers(1, 255))
def test_no_changed_byte_gives_another_value(place, bits):
    data = bytearray(state_files.encode(VALUE))
    data[place] ^= bits
    try:
        value = parse(bytes(data))
    except state_files.CorruptFile:
        return
    assert value == VALUE  # only the name of the checksum's field has changed


@pytest.mark.parametrize("length", [0, 1, 20, len(state_files.encode(VALUE)) - 1])
def test_a_truncated_file_counts_as_damaged(length):
    with pytest.raises(state_files.CorruptFile):
        parse(state_files.encode(VALUE)[:length])


def test_an_edited_file_is_refused_with_advice_on_the_checksum(path):
    edited = state_files.encode(VALUE).replace(b"data", b"date")
    with pytest.raises(state_files.CorruptFile, match="remove the field crc32"):
        parse(edited)


@pytest.mark.parametrize(
    "damaged", [b'{"name":"da', state_files.encode(VALUE).replace(b"data", b"date")]
)
def test_a_damaged_file_is_put_aside_and_restored_from_its_copy(path, damaged, caplog):
    path.write_bytes(damaged)
    assert state_files.read(path, parse) == VALUE
    assert parse(path.read_bytes()) == VALUE
    assert path.with_name("volume.json.damaged").read_bytes() == damaged
    assert str(path) in caplog.text
    assert TEXT in caplog.text


@pytest.mark.parametrize("is_there", [True, False])
def test_an_empty_or_missing_file_is_restored_from_its_copy(path, is_there, caplog):
    if is_there:
        path.write_bytes(b"")
    else:
        path.unlink()
    assert state_files.read(path, parse) == VALUE
    assert names(path) == ["volume.json", "volume.json.copy"]
    assert str(path) in caplog.text


def test_a_damaged_copy_is_put_aside_and_written_again(path, caplog):
    copy = path.with_name("volume.json.copy")
    copy.write_bytes(b"{")
    assert state_files.read(path, parse) == VALUE
    assert parse(copy.read_bytes()) == VALUE
    assert path.with_name("volume.json.copy.damaged").read_bytes() == b"{"
    assert str(copy) in caplog.text


def test_a_file_without_a_copy_gets_one(path, caplog):
    copy = path.with_name("volume.json.copy")
    copy.unlink()
    assert state_files.read(path, parse) == VALUE
    assert copy.read_bytes() == path.read_bytes()
    assert not caplog.records


def test_a_file_that_could_not_be_created_does_not_appear_later(path, monkeypatch):
    def full(*_, **__):
        raise OSError(28, "No space left on device")

    state_files.remove(path)
    monkeypatch.setattr(state_files.atomic_files, "replace", full)
    with pytest.raises(OSError, match="No space left"):
        state_files.create(path, state_files.encode(VALUE))
    with pytest.raises(FileNotFoundError):
        state_files.read(path, parse)


def test_an_outdated_copy_is_replaced(path, caplog):
    new = state_files.encode(Example("new"))
    path.write_bytes(new)  # as if a crash had come before the copy was written
    assert state_files.read(path, parse) == Example("new")
    assert path.with_name("volume.json.copy").read_bytes() == new
    assert not caplog.records


def test_a_damaged_file_with_a_damaged_copy_is_left_in_place(path):
    for each in (path, path.with_name("volume.json.copy")):
        each.write_bytes(b"{")
    with pytest.raises(state_files.CorruptFile):
        state_files.read(path, parse)
    assert names(path) == ["volume.json", "volume.json.copy"]


def test_a_file_that_cannot_be_read_now_is_not_damaged(tmp_path):
    (tmp_path / "volume.json").mkdir()  # reading it fails with an OSError, as with a failing disk
    with pytest.raises(IsADirectoryError):
        state_files.read(tmp_path / "volume.json", parse)
    assert names(tmp_path / "x") == ["volume.json"]


def test_a_removed_file_stays_removed(path):
    state_files.remove(path)
    with pytest.raises(FileNotFoundError):
        state_files.read(path, parse)
    assert names(path) == []


def test_files_put_aside_never_replace_each_other(tmp_path, caplog):
    path = tmp_path / "node" / "x.json"
    path.parent.mkdir()
    for content in ("first", "second"):
        path.write_text(content)
        with caplog.at_level(logging.ERROR):
            state_files.quarantine(path, "no JSON", "Do this.")
    found = state_files.quarantined_files(tmp_path, ["*/*.json"])
    assert [each.read_text() for each in found] == ["first", "second"]
    assert "Do this." in caplog.text


def test_replacing_a_file_also_replaces_its_copy(path):
    state_files.replace(path, state_files.encode(Example("new")))
    path.write_bytes(b"")
    assert state_files.read(path, parse) == Example("new")


def test_a_file_can_be_replaced_without_room_for_its_copy(path, monkeypatch, caplog):
    write = state_files.atomic_files.replace

    def full_for_copies(place, data, **options):
        if place.name.endswith(state_files.COPY):
            raise OSError(28, "No space left on device")
        write(place, data, **options)

    monkeypatch.setattr(state_files.atomic_files, "replace", full_for_copies)
    state_files.replace(path, state_files.encode(Example("new")))
    assert state_files.read(path, parse) == Example("new")
    assert "No space left on device" in caplog.text


def test_the_search_for_damaged_files_skips_a_directory_that_is_removed(tmp_path, monkeypatch):
    for name in ("gone", "stays"):
        (tmp_path / name).mkdir()
    (tmp_path / "stays" / "x.damaged").touch()
    scandir = os.scandir

    def remove_first(path):
        if str(path).endswith("gone"):
            os.rmdir(path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", remove_first)
    assert state_files.quarantined_files(tmp_path, ["*/*"]) == [tmp_path / "stays" / "x.damaged"]
    assert not (tmp_path / "gone").exists()


@pytest.mark.parametrize("damaged", [b"", b"{"])
def test_a_file_is_restored_from_its_copy_on_a_full_disk(path, monkeypatch, damaged):
    def full(*_, **__):
        raise OSError(28, "No space left on device")

    path.write_bytes(damaged)
    with monkeypatch.context() as patch:
        patch.setattr(state_files.atomic_files, "replace", full)
        assert state_files.read(path, parse) == VALUE
        assert parse(path.read_bytes()) == VALUE
    assert state_files.read(path, parse) == VALUE
    assert path.with_name("volume.json.copy").read_bytes() == path.read_bytes()
