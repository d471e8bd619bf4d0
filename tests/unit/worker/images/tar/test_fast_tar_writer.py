"""Compares the quick ways to write and read tars with tarfile."""

import io
import tarfile

from hypothesis import given
from hypothesis import strategies as st

from worker.images.tar.fast_tar_writer import FastTarWriter, encode_header
from worker.images.tar.tar_reader import iter_members, open_tar, read_member

IDS = st.sampled_from([0, 1000, 8**7 - 1, 8**7])
FIELDS = {
    "name": st.text("ab/ ü", min_size=1) | st.integers(98, 102).map("a".__mul__),
    "mode": st.integers(0, 0o177777),
    "uid": IDS,
    "gid": IDS,
    "mtime": st.sampled_from([0, 1_700_000_000, 8**11, -1, 1.5]),
    "size": st.sampled_from([0, 1, 511, 512, 513, 300_000]),
    "uname": st.sampled_from(["", "root"]),
    "pax_headers": st.sampled_from([{}, {"SCHILY.xattr.user.a": "b"}]),
}


@given(st.lists(st.fixed_dictionaries({}, optional=FIELDS), max_size=6))
def test_bytes_and_members_are_those_of_tarfile(files):
    ours, theirs = io.BytesIO(), io.BytesIO()
    for tar in (FastTarWriter(ours), tarfile.TarFile(fileobj=theirs, mode="w", encoding="utf-8")):
        for fields in files:
            member = tarfile.TarInfo("file")
            for name, value in fields.items():
                setattr(member, name, value)
            tar.addfile(member, io.BytesIO(b"abc" * member.size))
        tar.close()
    assert ours.getvalue() == theirs.getvalue()
    ours.seek(0)
    theirs.seek(0)
    with open_tar(ours) as quick, tarfile.open(fileobj=theirs, encoding="utf-8") as slow:
        for one, other in zip(iter_members(quick), slow, strict=True):
            assert all(getattr(one, name) == getattr(other, name) for name in FIELDS)
            assert b"".join(read_member(quick, one)) == slow.extractfile(other).read()


@given(st.fixed_dictionaries({}, optional=FIELDS))
def test_the_header_of_a_directory_is_that_of_tarfile(fields):
    member = tarfile.TarInfo("directory")
    member.type = tarfile.DIRTYPE
    for name, value in fields.items():
        setattr(member, name, value)
    assert encode_header(member) == member.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
