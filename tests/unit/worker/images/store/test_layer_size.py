"""Checks that the size of a layer is always right.

If the file with this size is damaged, the layer is measured again.
"""

import errno

import pytest

from worker.images.store import layer_size


@pytest.fixture
def layer(tmp_path):
    (tmp_path / "fs/folder").mkdir(parents=True)
    (tmp_path / "fs/folder/file").write_bytes(bytes(1234))
    return tmp_path


@pytest.mark.parametrize("size", [0, 7, 61, 4096, 123_456_789_012])
def test_a_damaged_size_file_is_never_read_as_another_size(size):
    data = layer_size.encode_size_file(size).encode()
    damaged = [data[:end] for end in range(len(data))]
    for place in range(len(data)):
        damaged += [data[:place] + bytes([new]) + data[place + 1 :] for new in range(256)]
    for text in damaged:
        try:
            found = layer_size.decode_size_file(text.decode("latin-1"))
        except ValueError:
            continue
        assert found == size, text


@pytest.mark.parametrize("size", [0, 60, 1234])
def test_size_files_are_compatible_with_other_releases(size):
    assert int(layer_size.encode_size_file(size)) == size
    assert layer_size.decode_size_file(str(size)) == size


@pytest.mark.parametrize(
    "content", [None, b"", b"12", b"\xff\0", layer_size.encode_size_file(1234).encode()[:-1]]
)
def test_a_layer_with_a_damaged_size_file_is_measured_again(layer, content, caplog):
    path = layer / "size"
    if content is not None:
        path.write_bytes(content)
    if content == b"12":  # releases before 0.2.0 wrote the file without a checksum
        assert layer_size.read_layer_size(str(layer)) == 12
        return
    assert layer_size.read_layer_size(str(layer)) == 1234
    assert str(path) in caplog.text
    assert path.read_text() == layer_size.encode_size_file(1234)


def test_a_layer_can_be_measured_even_if_the_disk_is_full(layer, monkeypatch):
    def fail(*_args, **_named):
        raise OSError(errno.ENOSPC, "no space left")

    monkeypatch.setattr(layer_size.atomic_files, "replace", fail)
    assert layer_size.read_layer_size(str(layer)) == 1234


def test_a_size_file_that_cannot_be_read_is_not_replaced(layer, monkeypatch):
    path = layer / "size"
    path.write_text("1234")

    def fail(*_args, **_named):
        raise OSError(errno.EIO, "the disk fails")

    with monkeypatch.context() as patch:
        patch.setattr(layer_size, "_read", fail)
        assert layer_size.read_layer_size(str(layer)) == 1234
    assert path.read_text() == "1234"
