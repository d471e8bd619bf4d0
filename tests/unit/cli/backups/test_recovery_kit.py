"""The recovery kit survives editors and password managers, and is never overwritten."""

import random
import subprocess

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.backups.recovery_kit import encode_kit, parse_kit, read_kit, write_kit
from cli.client.errors import CliError
from common.errors import Invalid
from common.model.backups import RecoveryKit, Repository
from common.state_backups.backup_key import new_backup_key

STATE_KEY = new_backup_key(random.Random(1))
KEY = "-----BEGIN OPENSSH PRIVATE KEY-----\nc2VjcmV0\n-----END OPENSSH PRIVATE KEY-----\n"


def kit(**fields):
    usual = {"address": "sftp:me@host:/srv/it's here", "password": "secret", "ssh_key": KEY}
    return RecoveryKit(repository=Repository(**usual | fields), state_key=STATE_KEY)


EDITS = (
    lambda text: text.replace("\n", " \t\n"),
    lambda text: text.replace("\n", "\n\t  "),
    lambda text: text.replace("\n", "\n\n"),
    lambda text: text.replace("\n", "\xa0\n"),
    lambda text: text.replace("host ssh-", "host\tssh-"),
    lambda text: "# my note\n" + text,
    str.rstrip,
)
values = st.text(
    st.characters(categories=("L", "N", "P", "S"), exclude_characters="\ufffd") | st.just(" ")
)


@given(
    values,
    st.lists(st.sampled_from(EDITS)),
    st.sampled_from(("\n", "\r\n", "\r")),
    st.sampled_from(("utf-8", "utf-8-sig", "utf-16")),
)
def test_an_edited_kit_is_the_same(secret, edits, line_end, encoding):
    made = kit(secret_access_key=secret, known_hosts="host ssh-ed25519 AAAA\n")
    text = encode_kit(made).decode()
    for edit in edits:
        text = edit(text)
    assert parse_kit(text.replace("\n", line_end).encode(encoding)) == made


def test_a_kit_without_its_end_is_refused_and_not_shown():
    data = encode_kit(kit())
    for length in range(len(data) - 1):
        with pytest.raises(Invalid) as refused:
            parse_kit(data[:length])
        assert not any(word in str(refused.value) for word in ("secret", "c2Vj", STATE_KEY[12:20]))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b"FORMAT=1", b"FORMAT=2", "a newer release"),
        (b"RESTIC_PASSWORD=", b"RESTIC_PASSWORD=a\nRESTIC_PASSWORD=", "line 11 repeats"),
        (b"=secret", b"=sec\nret", "line 11 is not NAME=VALUE"),
        (b"=secret", b"=sec\nret=", "line 11 has an unknown name"),
    ],
)
def test_a_damaged_kit_is_refused(old, new, message):
    with pytest.raises(Invalid, match=message):
        parse_kit(encode_kit(kit()).replace(old, new))


def test_a_shell_reads_the_same_values(tmp_path):
    made = kit(password="a'b\"$(c) \\d #e")
    write_kit(tmp_path / "kit", made)
    script = "set -a; . ./kit; printenv RESTIC_REPOSITORY RESTIC_PASSWORD SHOAL_SSH_KEY"
    shown = subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True)
    assert shown == f"{made.repository.address}\n{made.repository.password}\n{KEY}\n"


def test_only_credentials_are_ever_replaced(tmp_path):
    path = tmp_path / "kit"
    write_kit(path, kit())
    other_key = msgspec.structs.replace(kit(), state_key=new_backup_key(random.Random(2)))
    for other in (kit(address="/srv"), kit(password="other"), other_key):
        with pytest.raises(CliError, match="is not overwritten"):
            write_kit(path, other)
    assert read_kit(path) == kit()
    write_kit(path, kit(ssh_key="new\n"))
    assert read_kit(path) == kit(ssh_key="new\n")
    assert path.stat().st_mode & 0o777 == 0o600
    assert list(tmp_path.iterdir()) == [path]


def test_a_file_that_is_no_kit_stays(tmp_path):
    (tmp_path / "notes").write_text("my notes")
    with pytest.raises(CliError, match="as a recovery kit"):
        write_kit(tmp_path / "notes", kit())
    assert (tmp_path / "notes").read_text() == "my notes"


def test_a_value_that_would_be_read_differently_is_refused():
    with pytest.raises(CliError, match="cannot hold"):
        encode_kit(kit(secret_access_key="a\n b"))
