"""Tests --cache-from and --cache-to of `shoal build`."""

import io
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.images.build_caches import CacheLocation, import_caches, parse_cache_locations
from cli.main import shoal


def test_caches_are_images_or_directories() -> None:
    assert parse_cache_locations(["a/b:1", "type=registry,ref=a/b:1"], "--cache-from") == 2 * [
        CacheLocation("a/b:1")
    ]
    assert parse_cache_locations(["type=local,src=x"], "--cache-from") == [
        CacheLocation(directory=Path("x"))
    ]
    assert parse_cache_locations(["type=inline", "type=local,dest=x,mode=max"], "--cache-to") == [
        CacheLocation(), CacheLocation(directory=Path("x"), every_stage=True),
    ]  # fmt: skip


@pytest.mark.parametrize(
    "text",
    ["type=gha", "type=local", "type=local,src=x", "type=registry,ref=x,mode=max",
     "type=registry,ref=x,no=1", "type=local,dest=x,mode=no"],
)  # fmt: skip
def test_invalid_build_caches_are_refused(text: str) -> None:
    with pytest.raises(CliError, match=f"--cache-to {text}"):
        parse_cache_locations([text], "--cache-to")


def test_an_unreadable_cache_is_an_error_but_a_missing_cache_is_not(tmp_path: Path) -> None:
    """A missing archive is no error, because the first build has none."""
    client = Client.__new__(Client)
    with import_caches(client, [CacheLocation(directory=tmp_path)]) as names:
        assert names == []
    (tmp_path / "shoal-build-cache.tar").mkdir()
    error = f"--cache-from {tmp_path}: Is a directory"
    with (
        pytest.raises(CliError, match=error),
        import_caches(client, [CacheLocation(directory=tmp_path)]),
    ):
        pass


def test_a_build_continues_without_a_damaged_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The daemon reports the damage in the stream of its response."""
    (tmp_path / "shoal-build-cache.tar").write_bytes(b"damaged")
    monkeypatch.setattr(Client, "stream_json", lambda *_, **__: iter([{"error": "no tar"}]))
    client = Client.__new__(Client)
    with import_caches(client, [CacheLocation(directory=tmp_path)]) as names:
        assert names == []
    assert f"Warning: --cache-from {tmp_path} is not used: no tar" in capsys.readouterr().err


def test_a_failed_build_writes_no_image_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its first stages may have images."""
    (tmp_path / "Dockerfile").touch()
    answers = [{"aux": {"ID": "sha256:1"}}, {"error": "failed"}]
    monkeypatch.setattr(Client, "stream_json", lambda *_, **__: iter(answers))
    line = ["-H", "unix:///none", "build", "--iidfile", str(tmp_path / "id"), str(tmp_path)]
    for fails in (True, False):
        assert not (tmp_path / "id").exists()
        run = CliRunner().invoke(shoal, line, standalone_mode=False)
        assert run.return_value == int(fails)
        answers.pop()
    assert (tmp_path / "id").read_text() == "sha256:1"


@pytest.mark.parametrize(
    "option", ["--cache-to=type=local,dest=.", "--cache-from=type=local,src=."]
)
@pytest.mark.parametrize("given", [[], ["web:1"]])
def test_the_built_image_outlives_its_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, given: list[str]
) -> None:
    """The daemon deletes an image with its last tag."""
    tags = list(given)

    def objects(_: Client, method: str, path: str, **__: object) -> list[dict[str, object]]:
        if path == "/build":
            return [{"aux": {"ID": "sha256:1"}}]
        tags.append("shoal-build-cache:a-0")
        return [{"stream": f"Loaded image: {tags[-1]}\n"}]

    monkeypatch.chdir(tmp_path)
    Path("Dockerfile").touch()
    Path("shoal-build-cache.tar").touch()
    monkeypatch.setattr(Client, "stream_json", objects)
    monkeypatch.setattr(Client, "open", lambda *_, **__: io.BytesIO())
    monkeypatch.setattr(Client, "get", lambda *_: {"RepoTags": tags})
    monkeypatch.setattr(Client, "post", lambda *_, repo, tag: tags.append(f"{repo}:{tag}"))
    monkeypatch.setattr(Client, "delete", lambda _, path: tags.remove(path.split("/")[2]))
    assert CliRunner().invoke(shoal, ["-H", "unix:///none", "build", option, "."]).exit_code == 0
    assert len(tags) == 1


def test_a_quiet_build_writes_its_image_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "Dockerfile").touch()
    monkeypatch.setattr(Client, "stream_json", lambda *_, **__: iter([{"stream": "sha256:1\n"}]))
    line = ["-H", "unix:///none", "build", "-q", "--iidfile", str(tmp_path / "id"), str(tmp_path)]
    assert CliRunner().invoke(shoal, line).stdout == "sha256:1\n"
    assert (tmp_path / "id").read_text() == "sha256:1"
