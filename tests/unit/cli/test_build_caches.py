"""Tests --cache-from and --cache-to of `shoal build`."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.commands.images.build_caches import Cache, loaded, read
from cli.daemon.client import Client
from cli.daemon.errors import CliError
from cli.main import shoal


def test_caches_are_images_or_directories() -> None:
    assert read(["a/b:1", "type=registry,ref=a/b:1"], "--cache-from") == 2 * [Cache("a/b:1")]
    assert read(["type=local,src=x"], "--cache-from") == [Cache(directory=Path("x"))]
    assert read(["type=inline", "type=local,dest=x,mode=max"], "--cache-to") == [
        Cache(), Cache(directory=Path("x"), every_stage=True),
    ]  # fmt: skip


@pytest.mark.parametrize(
    "text",
    ["type=gha", "type=local", "type=local,src=x", "type=registry,ref=x,mode=max",
     "type=registry,ref=x,no=1", "type=local,dest=x,mode=no"],
)  # fmt: skip
def test_invalid_build_caches_are_refused(text: str) -> None:
    with pytest.raises(CliError, match=f"--cache-to {text}"):
        read([text], "--cache-to")


def test_an_unreadable_cache_is_an_error_but_a_missing_cache_is_not(tmp_path: Path) -> None:
    """A missing archive is no error, because the first build has none."""
    client = Client.__new__(Client)
    with loaded(client, [Cache(directory=tmp_path)]) as names:
        assert names == []
    (tmp_path / "shoal-build-cache.tar").mkdir()
    error = f"--cache-from {tmp_path}: Is a directory"
    with pytest.raises(CliError, match=error), loaded(client, [Cache(directory=tmp_path)]):
        pass


def test_a_build_continues_without_a_damaged_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The daemon reports the damage in the stream of its response."""
    (tmp_path / "shoal-build-cache.tar").write_bytes(b"damaged")
    monkeypatch.setattr(Client, "objects", lambda *_, **__: iter([{"error": "no tar"}]))
    client = Client.__new__(Client)
    with loaded(client, [Cache(directory=tmp_path)]) as names:
        assert names == []
    assert f"Warning: --cache-from {tmp_path} is not used: no tar" in capsys.readouterr().err


def test_a_failed_build_writes_no_image_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its first stages may have images."""
    (tmp_path / "Dockerfile").touch()
    answers = [{"aux": {"ID": "sha256:1"}}, {"error": "failed"}]
    monkeypatch.setattr(Client, "objects", lambda *_, **__: iter(answers))
    line = ["-H", "unix:///none", "build", "--iidfile", str(tmp_path / "id"), str(tmp_path)]
    for fails in (True, False):
        assert not (tmp_path / "id").exists()
        run = CliRunner().invoke(shoal, line, standalone_mode=False)
        assert run.return_value == int(fails)
        answers.pop()
    assert (tmp_path / "id").read_text() == "sha256:1"
