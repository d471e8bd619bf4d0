"""Tests which information the file for a bug report contains."""

import io
import json
import tarfile

from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.host import report

SECRET = "hunter2"
SERVICE = {
    "ID": "s1",
    "Spec": {
        "Name": "web",
        "Labels": {"traefik.auth": SECRET},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "web:1", "Env": [f"PASSWORD={SECRET}"], "Args": [SECRET],
                "Command": [SECRET], "Labels": {"x": SECRET},
                "Mounts": [{"VolumeOptions": {"DriverConfig": {"Options": {"o": SECRET}}}}],
            },
            "Networks": [{"Target": "n1", "DriverOpts": {"key": SECRET}}],
            "LogDriver": {"Name": "gelf", "Options": {"token": SECRET}},
        },
    },
    "PreviousSpec": {"Labels": {"old": SECRET}},
}  # fmt: skip


class Daemon(Client):
    def __init__(self):
        pass

    def get(self, path, **query):
        if path == "/services":
            return [SERVICE]
        if path == "/metrics":
            return "up 1\n"
        raise CliError("this node is not a manager")


def test_report_contains_no_secrets(monkeypatch, tmp_path):
    monkeypatch.setattr(report, "_journal", lambda: b"started")
    path = tmp_path / "report.tar.gz"
    result = CliRunner().invoke(report.report, ["-o", str(path)], obj=Daemon())
    assert result.exit_code == 0, result.output
    assert path.stat().st_mode & 0o777 == 0o600
    with tarfile.open(path) as tar:
        parts = {member.name: tar.extractfile(member).read() for member in tar}
    assert SECRET.encode() not in b"".join(parts.values())
    [service] = json.loads(parts["shoal-report/services.json"])
    assert service["Spec"]["Name"] == "web"
    assert service["Spec"]["TaskTemplate"] == {
        "ContainerSpec": {"Image": "web:1"}, "Networks": [{"Target": "n1"}],
    }  # fmt: skip
    assert parts["shoal-report/nodes.json"] == b"not available: this node is not a manager\n"
    again = CliRunner().invoke(report.report, ["-o", str(path)], obj=Daemon())
    assert isinstance(again.exception, CliError)
    assert "File exists" in str(again.exception)


def test_report_archive_has_its_files_in_a_directory():
    data = report.pack_report({"a.txt": b"text"}, 0)
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        assert tar.getnames() == ["shoal-report/a.txt"]
