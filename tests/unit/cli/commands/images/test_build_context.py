"""Tests which files `shoal build` sends, and which ones .dockerignore excludes."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from cli.client.errors import CliError
from cli.commands.images import build, build_context
from common.docker.dockerignore import DockerIgnore
from worker.builder.build_context import read_dockerfile


@pytest.mark.parametrize(
    ("patterns", "out", "kept"),
    [
        ("*/temp*", ["somedir/temporary.txt", "somedir/temp"], ["temp", "a/b/temp"]),
        ("*/*/temp*", ["a/b/temporary.txt"], ["a/temp"]),
        ("temp?", ["tempa", "tempb/x"], ["temp", "temp12"]),
        ("**/*.go", ["a.go", "a/b/c.go"], ["a.god"]),
        ("*.md\n!README.md", ["a.md"], ["README.md"]),
        ("*.md\n!README*.md\nREADME-secret.md", ["README-secret.md"], ["README-x.md"]),
        ("a/**", ["a/b", "a/b/c"], ["a", "b/a"]),
        ("/foo/bar\n", ["foo/bar", "foo/bar/x"], ["foo", "bar"]),
        ("# no\n\n  x  \n./y/", ["x", "y/z"], ["# no"]),
        ("**", ["a", "a/b"], []),
        ("a\\*b\n[x-z]", ["a*b", "y"], ["aab", "w"]),
        ("**/node_modules\n!**/keep", ["a/node_modules/b"], ["a/node_modules/keep"]),
        ("**/.env\n!src", ["src/.env", "src/a/.env"], ["src", "src/a"]),
        ("*\n**/.env\n!src", ["a/.env"], ["src/.env"]),
    ],
)
def test_dockerignore_patterns_match_as_docker_documents(
    patterns: str, out: list[str], kept: list[str]
) -> None:
    ignored = DockerIgnore(patterns)
    assert [path for path in out if path not in ignored] == []
    assert [path for path in kept if path in ignored] == []


@pytest.mark.parametrize("text", ["!", "a[b", "a\\"])
def test_invalid_dockerignore_patterns_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match="pattern"):
        DockerIgnore(text)


def sent(context: build_context.ContextArchive) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(b"".join(context.chunks))) as tar:
        found = {}
        for member in tar:
            file = tar.extractfile(member) if member.isreg() else None
            found[member.name] = file.read() if file else member.linkname.encode()
    return found


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    for name in ("Dockerfile", "keep/a", "out/b", "out/back"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "link").symlink_to("/etc/passwd")
    return tmp_path


def test_ignored_files_are_not_sent_but_the_dockerfile_is(directory: Path) -> None:
    (directory / ".dockerignore").write_text("out\n!out/back\nDockerfile\n.dockerignore")
    found = build_context.archive_directory(directory, "", io.BytesIO())
    assert found.dockerfile == "Dockerfile"
    assert sorted(sent(found)) == [
        ".dockerignore", "Dockerfile", "keep", "keep/a", "link", "out", "out/back",
    ]  # fmt: skip


def test_a_dockerfile_can_have_its_own_dockerignore_file(directory: Path) -> None:
    (directory / ".dockerignore").write_text("keep")
    (directory / "Dockerfile.dockerignore").write_text("out")
    found = sent(build_context.archive_directory(directory, "", io.BytesIO()))
    assert "keep/a" in found
    assert "out" not in found


def test_a_dockerfile_outside_the_context_is_sent_with_the_context(
    directory: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """A Dockerfile from outside the context is sent with an ignore list that names it."""
    other = tmp_path_factory.mktemp("other") / "D"
    other.write_text("FROM x")
    Path(f"{other}.dockerignore").write_text("out")
    (directory / ".dockerignore").write_text("keep")
    for given, ignored in ((str(other), "out"), ("-", "keep")):
        found = build_context.archive_directory(directory, given, io.BytesIO(b"FROM x"))
        files, name = sent(found), found.dockerfile
        assert files[name] == b"FROM x"
        assert ignored not in files
        assert files[f"{name}.dockerignore"].decode().split() == [
            ignored, name, f"{name}.dockerignore",
        ]  # fmt: skip


def test_standard_input_is_a_tar_or_a_dockerfile() -> None:
    assert sent(build_context.archive_from_stream(io.BytesIO(b"FROM x"), "")) == {
        "Dockerfile": b"FROM x"
    }
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("D"))
    found = build_context.archive_from_stream(io.BytesIO(out.getvalue()), "D")
    assert (found.dockerfile, sent(found)) == ("D", {"D": b""})


def test_build_without_dockerfile_directory_or_input_is_refused(tmp_path: Path) -> None:
    with pytest.raises(CliError, match=r"there is no .*Dockerfile"):
        build_context.archive_directory(tmp_path, "", io.BytesIO())
    with pytest.raises(CliError, match="is not a directory"):
        build_context.archive_directory(tmp_path / "no", "", io.BytesIO())
    with pytest.raises(CliError, match="is empty"):
        build_context.archive_from_stream(io.BytesIO(), "")


def test_build_output_shows_numbered_steps_and_the_error(
    capsys: pytest.CaptureFixture[str],
) -> None:
    said = [
        "Step 1/3 : FROM a\n", " ---> 123\n", "Step 2/3 : ENV b\n", " ---> Using cache\n",
        " ---> 456\n", "Step 3/3 : RUN c\n", " ---> Running in 789\n", "\x1b[91mno end\x1b[0m",
    ]  # fmt: skip
    failure = {"error": "why", "errorDetail": {"code": 7, "message": "why"}}
    objects = [*({"stream": text} for text in said), failure]
    assert build.show_build_progress(iter(objects), quiet=False, built=[]) == 7
    shown = capsys.readouterr()
    assert shown.out == "[1/3] FROM a\n[2/3] ENV b\n      cached\n[3/3] RUN c\nno end\n"
    assert shown.err == "Error: why\n"


def test_error_names_a_file_that_disappears_during_a_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the file, and does not blame the daemon that gets the files meanwhile."""
    (tmp_path / "Dockerfile").write_text("FROM scratch")
    walk = build_context._walk
    monkeypatch.setattr(build_context, "_walk", lambda *given: [*walk(*given), ("gone", True)])
    chunks = build_context.archive_directory(tmp_path, "", io.BytesIO()).chunks
    with pytest.raises(CliError, match=f"cannot read {tmp_path}/gone: No such file"):
        list(chunks)


@pytest.mark.parametrize(("exception", "is_tried"), [("!README.md", False), ("!**/a", True)])
def test_an_ignored_directory_need_not_be_readable(
    directory: Path, monkeypatch: pytest.MonkeyPatch, exception: str, is_tried: bool
) -> None:
    scandir, tried = os.scandir, []

    def refuse(path: Path) -> object:
        if path == directory / "out":
            tried.append(path)
            raise PermissionError(13, "Permission denied", str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)
    (directory / ".dockerignore").write_text(f"out\n{exception}")
    assert "keep/a" in sent(build_context.archive_directory(directory, "", io.BytesIO()))
    assert bool(tried) == is_tried
    (directory / ".dockerignore").write_text(exception)
    with pytest.raises(CliError, match="Permission denied"):
        sent(build_context.archive_directory(directory, "", io.BytesIO()))


@pytest.mark.parametrize("exception", ["out/b", "o*/b", "ou?/b", "[o]ut/b", "**/b", "\\out/b"])
def test_exceptions_reach_into_an_ignored_directory(directory: Path, exception: str) -> None:
    (directory / ".dockerignore").write_text(f"out\n!{exception}")
    assert "out/b" in sent(build_context.archive_directory(directory, "", io.BytesIO()))


@pytest.mark.parametrize("linked", ["Dockerfile", ".dockerignore"])
def test_the_files_that_describe_a_build_can_be_links(tmp_path: Path, linked: str) -> None:
    web, received = tmp_path / "web", tmp_path / "daemon/context"
    web.mkdir()
    for name, text in (("Dockerfile", "FROM x"), (".dockerignore", "key"), ("key", "")):
        (web / name).write_text(text)
    (web / linked).rename(tmp_path / linked)
    (web / linked).symlink_to(f"../{linked}")
    found = build_context.archive_directory(web, "", io.BytesIO())
    received.mkdir(parents=True)
    for name, data in sent(found).items():
        if name == linked:
            (received / name).symlink_to(data.decode())
        else:
            (received / name).write_bytes(data)
    root = os.open(received, os.O_RDONLY)
    try:
        assert read_dockerfile(root, found.dockerfile) == "FROM x"
    finally:
        os.close(root)
    assert sorted(os.listdir(received)) == [".dockerignore", "Dockerfile"]


def test_the_ignore_file_beside_a_linked_dockerfile_counts(directory: Path) -> None:
    (directory / "web").symlink_to("Dockerfile")
    (directory / "web.dockerignore").write_text("out")
    found = build_context.archive_directory(directory, str(directory / "web"), io.BytesIO())
    assert "out/b" not in sent(found)
