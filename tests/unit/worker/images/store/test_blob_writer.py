"""Downloads a blob after an interruption, from a faulty disk, and to a full one."""

import errno
import io

import pytest

from worker.images.registry.blob_writer import BlobWriter, open_partial_blob
from worker.images.store.content_store import DiskFull
from worker.images.store.manifest import Descriptor


class BadDisk(io.BytesIO):
    def read(self, _size=-1):
        raise OSError(errno.EIO, "the disk fails")


def test_a_partial_download_that_cannot_be_read_starts_again(tmp_path):
    class Path(type(tmp_path)):
        opened = 0

        def open(self, mode):
            Path.opened += 1
            return BadDisk() if Path.opened == 1 else super().open(mode)

    partial = tmp_path / "a"
    partial.write_bytes(b"12")
    writer = BlobWriter(Path(partial), Descriptor(digest=f"sha256:{'a' * 64}", size=3))
    writer.write(b"3")
    writer.close()
    assert (writer.size, partial.read_bytes()) == (1, b"3")


def test_a_download_to_a_full_disk_ends_with_the_error_that_says_so(tmp_path):
    """A file that is closed after a failed write tries to write the same data again."""

    class FullDisk(io.FileIO):
        def write(self, _data):
            raise OSError(errno.ENOSPC, "no space left")

    class Path(type(tmp_path)):
        def open(self, mode):
            return io.BufferedRandom(FullDisk(self, mode))

    writer = BlobWriter(Path(tmp_path / "a"), Descriptor(digest=f"sha256:{'a' * 64}", size=3))
    with pytest.raises(DiskFull):
        writer.write(b"123")
    writer.close()


@pytest.mark.real_time
async def test_a_disk_without_inodes_counts_as_full(tmp_path):
    class Path(type(tmp_path)):
        def open(self, mode):
            raise OSError(errno.ENOSPC, "no space left")

    with pytest.raises(DiskFull):
        await open_partial_blob(
            Path(tmp_path / "a"), Descriptor(digest=f"sha256:{'a' * 64}", size=3)
        )
