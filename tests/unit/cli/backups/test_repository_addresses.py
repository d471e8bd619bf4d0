"""Tests that `backup enable` accepts the addresses that nodes can use."""

import pytest

from cli.backups.repository_credentials import _sftp_host, check_repository_url


@pytest.mark.parametrize(
    ("address", "host"),
    [
        ("sftp:a@corp.test@box.test:backups", "box.test"),
        ("sftp://a@corp.test@[::1]:23/backups", "[::1]:23"),
        ("sftp:a@Box.Test:backups", "box.test"),
        ("s3:https://[::1]:9000/bucket", ""),
    ],
)
def test_an_address_is_accepted_and_its_host_named_as_by_ssh(address, host):
    check_repository_url(address)
    assert _sftp_host(address) == host
