"""Tests how the address and the credentials of a repository reach restic."""

import pytest

from common.errors import Invalid
from common.model.backups import Repository
from worker.backups.repository_access import build_restic_settings, redact_credentials

KEYS = {"access_key_id": "the-id", "secret_access_key": "the-secret"}
SSH = {"ssh_key": "the-key", "known_hosts": "the-host"}


@pytest.mark.parametrize(
    "address",
    [
        "backups",
        "rclone:remote:path",
        "s3:https://user:the-secret@host/bucket",
        "s3:https://host",
        "sftp:-oProxyCommand=x@host:path",
        "sftp:user@-oProxyCommand=x:path",
        "sftp:user@host\nProxyCommand x:path",
        "sftp://user@host %h/path",
        "sftp://user@host/a%00b",
    ],
)
def test_other_addresses_are_refused(address: str) -> None:
    with pytest.raises(Invalid) as caught:
        build_restic_settings(Repository(address=address, password="p", **KEYS, **SSH))
    assert "the-secret" not in str(caught.value)


@pytest.mark.parametrize("missing", KEYS)
@pytest.mark.parametrize("value", ["", " ", "\0"])
def test_s3_needs_both_keys(missing: str, value: str) -> None:
    with pytest.raises(Invalid, match="needs an access key"):
        build_restic_settings(
            Repository(address="s3:host/bucket", password="p", **KEYS | {missing: value})
        )


@pytest.mark.parametrize(
    ("address", "server", "path"),
    [
        ("sftp:u@host:a b", "HostName host\nPort 22\nUser u\n", "a b"),
        ("sftp://u@host:23/a%20b", "HostName host\nPort 23\nUser u\n", "a b"),
        ("sftp://u@[::1]//srv", "HostName ::1\nPort 22\nUser u\n", "/srv"),
    ],
)
def test_sftp_addresses_mean_what_they_mean_to_restic(address: str, server: str, path: str) -> None:
    access = build_restic_settings(Repository(address=address, password="p", **SSH))
    assert access.files["ssh_config"].startswith(server)
    assert access.options[:2] == ("--repo", f"sftp:server:{path}")


def test_errors_lose_their_credentials() -> None:
    repository = Repository(address="/b", password="the-password", **KEYS, **SSH)
    text = "the-id the-secret the-password the-key http://me:pw@proxy:1"
    assert redact_credentials(text, repository) == "*** *** *** *** http://***@proxy:1"
