"""Tests which layouts of volumes fail a check."""

from unittest.mock import Mock

import pytest

from worker.backups.missing_data_check import describe_missing_data
from worker.engine.model.container import MountPoint

PG, PG18 = "/var/lib/postgresql", "PGDATA=/var/lib/postgresql/18/docker"


# Mounts: "saved" and "empty" are in the backup, "off" is not; "full" and "bare" are anonymous.
@pytest.mark.parametrize(
    ("image", "command", "env", "mounts", "said"),
    [
        ("postgres:17", "postgres", "", {f"{PG}/data": "saved"}, ""),
        ("postgres:17", "-c a=b", "", {PG: "empty", f"{PG}/data": "full"}, "no backup"),
        ("own", "postgres", PG18, {PG: "full", f"{PG}/data": "saved"}, "no backup"),
        ("postgres:18", "postgres", PG18, {PG: "saved"}, ""),
        ("postgres:17", "postgres", "PGDATA=/pg", {f"{PG}/data": "saved"}, "no backup"),
        ("postgres:17", "", "", {f"{PG}/data": "bare", "/dumps": "empty"}, ""),
        ("mysql", "mysqld", "", {"/var/lib/mysql": "off", "/data": "saved"}, "no backup"),
        ("mysql", "mysqld", "", {"/var/lib/mysql": "bare", "/srv": "saved"}, ""),
        ("mongo", "mongod", "", {"/data": "saved", "/data/db": "full"}, "no backup"),
        ("mongo", "mongod", "", {"/data/db": "saved", "/data/configdb": "bare"}, ""),
        ("redis:8", "redis-server", "", {"/data": "empty"}, "redis-cli save"),
        ("wiki", "serve", "", {"/srv": "saved", "/srv/pages": "full"}, "no backup"),
        ("wordpress", "serve", "", {"/html": "full", "/html/content": "saved"}, ""),
        ("wordpress", "serve", "", {"/html": "full", "/html/uploads": "empty"}, ""),
    ],
)
def test_a_server_needs_its_data_in_the_backup(tmp_path, image, command, env, mounts, said):
    (tmp_path / "full").mkdir()
    (tmp_path / "full/rows").write_text("1")
    points = [
        MountPoint(
            type="volume",
            destination=path,
            name=name,
            source=str(tmp_path / name),
            anonymous=name in ("full", "bare"),
        )
        for path, name in mounts.items()
    ]
    declared, words = [one.destination for one in points if one.anonymous], tuple(command.split())
    config = Mock(image=image, cmd=words, env=(env,), volumes=declared)
    record = Mock(config=config, path="entrypoint.sh", args=words, mounts=points)
    found = describe_missing_data(record, {"saved": 100, "empty": 0})
    assert said in found
    assert bool(found) == bool(said)
