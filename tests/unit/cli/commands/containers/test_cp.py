"""Tests how `shoal cp` reads its paths and extracts what a container sends."""

import io
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.containers import container_files
from cli.main import shoal
from tests.unit.cli.fake_daemon import invoke


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("web:/etc", ("web", "/etc")),
        ("web:", ("web", "/")),
        ("./a:b", None),
        ("/a:b", None),
        ("-", None),
        ("file", None),
    ],
)
def test_cp_distinguishes_container_paths_from_local_paths(
    text: str, found: tuple[str, str] | None
) -> None:
    assert container_files.parse_container_path(text) == found


def packed(*members: tuple[str, str | None]) -> tarfile.TarFile:
    """Return an archive with (name, link target); None stands for a file that contains `x`."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, target in members:
            member = tarfile.TarInfo(name)
            if target is None:
                member.size = 1
            elif target == "dir":
                member.type, member.mode = tarfile.DIRTYPE, 0o755
            else:
                member.type, member.linkname = tarfile.SYMTYPE, target
            tar.addfile(member, io.BytesIO(b"x"))
    return tarfile.open(fileobj=io.BytesIO(data.getvalue()), mode="r|")


def test_cp_can_copy_only_the_contents_of_a_directory(tmp_path: Path) -> None:
    container_files.unpack_archive(packed(("./", "dir"), ("./f", None)), tmp_path, "")
    container_files.unpack_archive(packed(("./", "dir"), ("./f", None)), tmp_path, "b")
    assert (tmp_path / "f").read_text() == (tmp_path / "b/f").read_text() == "x"


@pytest.mark.parametrize(("name", "there"), [("b", "b/f"), ("", "f"), ("a", "a/f")])
def test_cp_gives_the_copy_the_requested_name(name: str, there: str, tmp_path: Path) -> None:
    container_files.unpack_archive(packed(("a", "dir"), ("a/f", None)), tmp_path, name)
    assert (tmp_path / there).read_text() == "x"


@pytest.mark.parametrize(
    "members",
    [
        (("a", "dir"), ("a/../../f", None)),
        (("a", "dir"), ("a/link", "{outside}"), ("a/link/f", None)),
    ],
)
def test_a_container_cannot_write_outside_the_directory_copied_to(
    members: tuple[tuple[str, str | None], ...], tmp_path: Path
) -> None:
    outside, inside = tmp_path / "outside", tmp_path / "inside"
    outside.mkdir()
    inside.mkdir()
    named = [(name, text and text.format(outside=outside)) for name, text in members]
    with pytest.raises(CliError):
        container_files.unpack_archive(packed(*named), inside, "a")
    assert not list(outside.iterdir())
    assert not (tmp_path / "f").exists()


def test_a_hard_link_to_a_missing_file_is_refused(tmp_path: Path) -> None:
    link = tarfile.TarInfo("a/link")
    link.type, link.linkname = tarfile.LNKTYPE, "a/missing"
    archive = tarfile.open(fileobj=io.BytesIO(link.tobuf() + bytes(1024)), mode="r|")  # noqa: SIM115
    with archive, pytest.raises(CliError, match="missing"):
        container_files.unpack_archive(archive, tmp_path, "a")


@pytest.mark.parametrize("target", ["a/../mine", "a/old"])
def test_cp_makes_hard_links_only_to_files_that_it_copied(target: str, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    for name in ("mine", "a/old"):
        (tmp_path / name).write_text("mine")
    link = tarfile.TarInfo("a/link")
    link.type, link.linkname = tarfile.LNKTYPE, target
    archive = tarfile.open(fileobj=io.BytesIO(link.tobuf() + bytes(1024)), mode="r|")  # noqa: SIM115
    with archive, pytest.raises(CliError, match="outside the copy"):
        container_files.unpack_archive(archive, tmp_path, "a")
    assert [path.name for path in (tmp_path / "a").iterdir()] == ["old"]


def test_cp_replaces_a_file_and_leaves_its_other_names_alone(tmp_path: Path) -> None:
    (tmp_path / "mine").write_text("mine")
    (tmp_path / "f").hardlink_to(tmp_path / "mine")
    container_files.unpack_archive(packed(("f", None)), tmp_path, "f")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "mine": "mine",
        "f": "x",
    }


@pytest.mark.parametrize("source", [".", "./", "a/./"])
def test_cp_of_a_dot_copies_the_contents(monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr(container_files, "_stat", lambda *_: {"mode": 1 << 31})
    found = container_files._destination(Client("unix:///none"), Path(source), source, "c", "/app")
    assert found == ("/app", ".")


def test_cp_does_not_replace_a_link_to_standard_output(tmp_path: Path) -> None:
    (link := tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    run = CliRunner().invoke(shoal, ["-H", "unix:///none", "cp", "web:/f", str(link)])
    assert "write - as the target" in str(run.exception)


@pytest.mark.parametrize("paths", [("", "c:/app"), ("c:/app", "")])
def test_cp_refuses_an_empty_path(paths: tuple[str, str]) -> None:
    assert "a path is empty" in invoke("cp", *paths).output
