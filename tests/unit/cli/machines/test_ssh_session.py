"""Tests how `node add` and `node upgrade` reach a machine's daemon."""

import pytest

from cli.client.errors import CliError
from cli.client.ssh import SshUrl
from cli.machines.ssh_session import SshSession
from tests.unit.cli.client.fake_ssh import programs
from tests.unit.cli.fake_daemon import SHOAL, served

__all__ = ["programs"]

SUDO = '[ "$2" = -S ] && read -r word && [ "$word" = secret ] && shift 4 && exec "$@"'


@pytest.mark.parametrize("uid", [0, 1000])
def test_one_program_serves_all_requests_across_a_restart(programs, tmp_path, monkeypatch, uid):
    for name, script in (("id", f"echo {uid}"), ("sudo", SUDO)):
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    monkeypatch.setenv("SHOAL_HOST", f"unix://{tmp_path}/api.sock")
    login = SshSession(name="node", destination=SshUrl("node"), control=tmp_path / "control")
    login.open(lambda _: "secret")

    for _ in range(2):
        with pytest.raises(CliError, match="is shoald running"):
            login.daemon_client.get("/info")
        with served(tmp_path, SHOAL):
            assert [login.daemon_client.get("/info")["Name"] for _ in range(3)] == ["x"] * 3
        (tmp_path / "api.sock").unlink(missing_ok=True)

    # The first one has ended, because there was no daemon yet.
    assert (programs / "ssh.log").read_text().count("dial-stdio") == 2
    login.close()
    with pytest.raises(CliError, match="the connection is closed"):
        login.daemon_client.get("/info")


def test_the_client_of_a_machine_can_say_what_it_waits_for(tmp_path):
    notes = []
    login = SshSession(name="node", destination=SshUrl("node"), control=tmp_path, note=notes.append)
    login.daemon_client.note("Waiting")
    assert notes == ["Waiting"]
