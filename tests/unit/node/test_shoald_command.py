"""Checks that wrong options of the daemon give one line of text and exit code 1."""

import fcntl
import logging
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from node import main as shoald

pytestmark = pytest.mark.real_time


@pytest.fixture(autouse=True)
def _logging_as_before() -> object:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:], root.level = handlers, level


Run = Callable[..., tuple[int, str]]


@pytest.fixture(name="run")
def _run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Return the exit code and the output of shoald with some arguments."""

    def run(*arguments: str) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            shoald.main(arguments)
        output = "".join(capsys.readouterr())
        code = ended.value.code
        return (1, f"{output}{code}\n") if isinstance(code, str) else (int(code or 0), output)

    return run


def test_the_version_option_prints_the_version(run: Run) -> None:
    code, output = run("--version")
    assert code == 0
    assert output.startswith("shoald version ")


def test_shoald_refuses_to_run_without_root(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    code, output = run("--state-dir", str(tmp_path / "s"))
    assert (code, output.count("\n")) == (1, 1)
    assert "must run as root" in output
    assert not (tmp_path / "s").exists()


def test_invalid_configuration_files_are_refused(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "shoald.toml"
    for text, says in (
        ("listen_port = 'x'", "listen_port"),
        ("listen = 1", "listen"),
        ("[", "not valid TOML"),
    ):
        file.write_text(text)
        code, output = run("--config", str(file))
        assert (code, output.count("\n")) == (1, 1)
        assert says in output
    code, output = run("--config", str(tmp_path / "none"))
    assert code == 1
    assert "cannot read the configuration file" in output


@pytest.mark.root
def test_shoald_refuses_unprotected_hosts_and_a_second_daemon(run: Run, tmp_path: Path) -> None:
    directories = ("--state-dir", str(tmp_path / "s"), "--run-dir", str(tmp_path / "r"))
    code, output = run(*directories, "--host", "tcp://0.0.0.0:2375")
    assert (code, output.count("\n")) == (1, 1)
    assert "only loopback addresses are allowed" in output
    with (tmp_path / "s" / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        code, output = run(*directories)
    assert code == 1
    assert f"another daemon uses {tmp_path / 's'}" in output
