"""Tests `shoal migrate node` when it is repeated, and the scripts that helpers run on a node."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cli import main
from cli.client.client import Client
from cli.client.errors import CliError
from cli.migrate import helper_services, import_from_docker
from cli.migrate.state import SOURCE, Json

HEX = "a" * 64


class Daemon(Client):
    def __init__(self, volumes: list[Json]) -> None:
        super().__init__("unix:///daemon")
        self.posted: dict[str, Any] = {}
        self._answers = {
            "/info": {"DockerRootDir": "/root"},
            "/volumes": {"Volumes": volumes},
            f"/images/{helper_services.IMAGE}/json": {"Id": "helper"},
        }

    def call(self, method: str, path: str, *, body: Any = None, **_: Any) -> Any:
        if method != "GET":
            self.posted[path] = body
        return self._answers.get(path, [])


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    paths: list[str] = []
    monkeypatch.setattr(helper_services, "upload_tar", lambda _client, path, *_: paths.append(path))
    return paths


@pytest.mark.usefixtures("sent")
def test_a_linked_volume_stays_held_when_its_container_is_gone() -> None:
    docker = Daemon([{"Name": HEX}, {"Name": "b" * 64}])
    shoal = Daemon([{"Name": HEX, "Labels": {SOURCE: "/files"}}])
    assert import_from_docker.import_images_and_volumes(docker, shoal, len) == []
    mounts = docker.posted["/containers/create"]["HostConfig"]["Mounts"]
    assert [mount["Source"] for mount in mounts if mount["Type"] == "volume"] == [HEX]


def test_a_volume_is_linked_unless_shoal_has_its_own_of_that_name(tmp_path: Path) -> None:
    place = tmp_path / "_data"
    place.mkdir()
    shoal = Daemon([])
    shoal._answers["/volumes/create"] = {"Mountpoint": str(place), "Labels": {}}
    volume = {"Name": "db", "Mountpoint": "/files"}
    with pytest.raises(CliError, match="Shoal has other files"):
        import_from_docker._link(shoal, volume)
    assert not place.is_symlink()

    shoal._answers["/volumes/create"]["Labels"] = {SOURCE: "/files"}
    assert import_from_docker._link(shoal, volume)
    assert place.resolve() == Path("/files")


def script(root: Path, text: str, *arguments: str) -> int:
    env = {"PATH": os.environ["PATH"], "DOCKER": f"{root}/volumes", "SHOAL": f"{root}/shoal"}
    command = ["/bin/sh", "-c", text, "sh", *arguments]
    return subprocess.run(command, env=env, check=False).returncode


def test_a_file_in_an_anonymous_volume_is_found(tmp_path: Path) -> None:
    for id, name in (("c1", "named"), ("c2", HEX)):
        (tmp_path / f"volumes/{name}/_data/empty").mkdir(parents=True)
        (tmp_path / f"containers/{id}").mkdir(parents=True)
        config = json.dumps({"MountPoints": {"/data": {"Name": name}}}, separators=(",", ":"))
        (tmp_path / f"containers/{id}/config.v2.json").write_text(config)
    (tmp_path / "volumes/named/_data/rows").touch()
    assert script(tmp_path, helper_services.NO_ANONYMOUS, "c1", "c2") == 0
    assert script(tmp_path, helper_services.NO_ANONYMOUS, "c1", "unknown") == 1
    (tmp_path / f"volumes/{HEX}/_data/empty/rows").touch()
    assert script(tmp_path, helper_services.NO_ANONYMOUS, "c1", "c2") == 3


def test_a_link_that_back_took_returns_unless_shoal_has_files_of_its_own(tmp_path: Path) -> None:
    files, place = tmp_path / "volumes/db/_data", tmp_path / "shoal/db/_data"
    files.mkdir(parents=True)
    (files / "rows").touch()
    place.parent.mkdir(parents=True)
    place.symlink_to(files)
    assert script(tmp_path, helper_services.UNLINK, "db") == 0
    assert list(place.iterdir()) == []
    (place / "trial").touch()
    assert script(tmp_path, helper_services.UNLINK, "db") == 0
    assert script(tmp_path, helper_services.SAME, "db") == 3
    (place / "trial").unlink()
    assert script(tmp_path, helper_services.SAME, "db") == 0
    assert (place / "rows").exists()


@pytest.mark.parametrize("words", ["node", "move shop", "back shop"])
def test_a_variable_cannot_name_the_shoal_of_another_machine(
    words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOAL_HOST", "ssh://127.0.0.1")
    monkeypatch.setattr(Client, "connection", lambda *_: pytest.fail("a daemon was asked"))
    result = CliRunner().invoke(main.shoal, f"migrate {words}")
    assert "not on ssh://127.0.0.1" in str(result.exception)
