"""Types docs/guides/tutorial.md on a laptop beside one lab machine, and compares the output.

docs/reference/tested.md names the stand-ins.
"""

import re
import shlex

import msgspec
import pytest

from lab import stand_ins
from lab.api import wait_until
from lab.images import File
from lab.pebble import Pebble
from tests.support import tutorial
from tests.support.backups.backup_servers import s3_server
from tests.support.lab.laptop_shell import LaptopShell
from tests.support.lab.ssh_lab import small_package
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

HOST = "app.notes.test"
PIP = b"""#!/bin/sh -e
[ "$*" = "install pg8000" ]
site=$(python -c 'import site; print(site.getsitepackages()[0])')
mkdir -p "$site"
cp -r /opt/pg8000 "$site"
"""


def load_images(cluster):
    python = stand_ins.python()
    driver = (ROOT / "tests/support/fakes/pg8000_native.py").read_bytes()
    files = {"usr/local/bin/pip": File(PIP, 0o755), "opt/pg8000/native.py": File(driver)}
    # Under its own name, because the cache keeps one archive for each.
    with_pip = msgspec.structs.replace(python, name="pip:1", written=python.written | files)
    for recipe in (with_pip, stand_ins.postgres()):
        cluster.load(stand_ins.cached(recipe, stand_ins.cache_directory()))
    cluster.machines[0].api.post(f"/images/pip:1/tag?repo={python.name}")


def with_short_waits(compose):
    compose = compose.replace("    deploy:\n", "    deploy:\n      update_config: {monitor: 1ms}\n")
    return compose.replace("    healthcheck:\n", "    healthcheck:\n      start_interval: 200ms\n")


class Reader:
    """Follows the page in the directory `notes` of the laptop."""

    def __init__(self, shell, pebble, s3):
        self._shell = shell
        self._directory = shell.home / "notes"
        self._directory.mkdir()
        small_package(shell.home / "shoal.deb")
        (shell.home / "root.pem").write_text(pebble.root())
        address = shell.cluster.machines[0].ip
        settings = (
            f"silent\nshow-error\ncacert {shell.home}/root.pem\nresolve {HOST}:443:{address}\n"
        )
        (shell.home / ".curlrc").write_text(settings)
        # The page has to name the host. Until then, commands find no daemon.
        shell.environment |= s3.variables | {"SHOAL_HOST": f"unix://{shell.home}/none"}
        authority = f"--authority {pebble.url} --authority-ca {pebble.ca_file}"
        self._replaced = {
            r"node add .*": r"\g<0> --package ~/shoal.deb",
            r"certificate enable": rf"\g<0> {authority}",
            r"stack (deploy|env set)": r"\g<0> --resolve-image never",
            r"s3:\S+": shlex.join(s3.arguments),
        }

    def edit(self, step):
        path = self._directory / step.name
        text = step.apply(path.read_text() if path.exists() else "")
        path.write_text(with_short_waits(text) if step.name == "compose.yaml" else text)

    def type(self, command):
        line = command.line
        if exported := re.fullmatch(r"export (\w+)=(\S+)", line):
            self._shell.environment[exported[1]] = exported[2]
            return
        for pattern, replacement in self._replaced.items():
            line = re.sub(pattern, replacement, line)
        fails = any(shown.startswith("Error:") for shown in command.output)
        said = self._shell.run(f"cd notes; {line}", int(fails))
        assert tutorial.missing_lines(command.output, said) == [], f"$ {line}\n{said}"
        if line.startswith("curl"):
            assert said.splitlines() == command.output
        if "First release" in line:  # the proxy gets a certificate a moment after the managers
            visit = f"curl --no-show-error https://{HOST} || true"
            wait_until(lambda: self._shell.run(visit) != "", "the proxy has the certificate", 60)


def test_the_tutorial_works_from_its_first_command_to_its_last(cluster, tmp_path):
    shell = LaptopShell(cluster, 1, joined=False)
    [machine] = cluster.machines
    (machine.directory / "bin/shoal").unlink()  # `node add` installs it
    page = tutorial.PAGE.replace("203.0.113.1", machine.ip).replace("app.example.com", HOST)
    install, add_node, *rest = tutorial.steps(page)
    assert install.line == "pipx install ."  # needs PyPI; test_wheel.py installs the command
    pebble = Pebble(cluster=cluster, directory=tmp_path, lifetime_s=90 * 86400)
    with pebble.running(), s3_server(tmp_path / "s3", cluster.switch) as s3:
        pebble.point(HOST, machine.ip)
        reader = Reader(shell, pebble, s3)
        reader.type(add_node)
        load_images(cluster)
        for step in rest:
            if isinstance(step, tutorial.Command):
                reader.type(step)
            else:
                reader.edit(step)
        assert shell.run("shoal stack ls --format '{{.Name}}'") == ""
        assert "notes_data" not in shell.run("shoal volume ls -q")
