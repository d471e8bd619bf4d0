"""Recovers a cluster from the kit and the repository that an earlier release wrote."""

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.backups.recovery_kit import encode_kit, read_kit
from lab import images
from lab.api import wait_until
from tests.support.backups.cheap_keys import make_key_cheap
from tests.support.lab.matrices import split_cases
from tests.support.lab.ssh_lab import Laptop, rent
from tests.support.paths import DATA

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

# Unlike the image from which the kit was made, it answers at the routed port.
HELLO = b'#!/bin/sh\n[ -z "$1" ] || { echo hello >/index.html; exec /bin/httpd -f -p 8000; }\n'
KITS = sorted(DATA.glob("release-*/recovery.kit"))
CASES = [(path, flags) for path in KITS for flags in [(), ("--drill",)]]


@pytest.mark.parametrize(
    "case",
    split_cases(CASES, in_ci=[CASES[1]]),  # a drill with the oldest kit
    ids=lambda case: case[0].parent.name + "".join(case[1]),
)
def test_the_stack_comes_back_with_its_data(cluster, tmp_path, case):
    path, flags = case
    cluster.down()
    cluster.prepare(1, 1)
    [machine], laptop = cluster.machines, Laptop(cluster)
    rent(machine, laptop)
    (machine.directory / "bin/shoal").symlink_to("installed")
    machine.start_daemon()
    layers = [images.base_layer(), images.layer({"hello": images.File(HELLO, 0o755)})]
    machine.api.load(
        images.archive(tmp_path / "a.tar", "hello:1", layers, {"Entrypoint": ["/hello"]})
    )
    subprocess.run(
        ["tar", "-xf", path.with_name("restic.tar.xz"), "-C", cluster.directory], check=True
    )
    kit = read_kit(path)
    make_key_cheap(cluster.directory / "repository", kit.repository.password)
    moved = replace(kit.repository, address=str(cluster.directory / "repository"))
    (laptop.home / "kit").write_bytes(encode_kit(replace(kit, repository=moved)))

    restore = "node", "add", "--new-cluster", "--restore=kit", f"root@{machine.ip}"
    with laptop.start(*restore, *flags) as command:
        try:
            # Its cluster volume was on a storage system that no backup contains.
            wait_until(lambda: machine.api.delete("/services/disk") or True, "disk is removed", 120)
            said = command.communicate(timeout=120)[0]
        finally:
            command.kill()
    assert command.returncode == 0, said

    volume = Path(machine.api.get("/volumes/shop_rows")["Mountpoint"])
    assert (volume / "orders").read_text() == "an order"
    assert "1/1" in laptop.shoal("-H", machine.host, "stack", "services", "shop")
    assert ("chat" in laptop.shoal("-H", machine.host, "alert", "ls")) == (not flags)
    if flags:
        assert "This is a drill" in said
        assert "is a drill" in laptop.shoal("-H", machine.host, "backup", "run", code=1)
        assert "restored with --drill" in laptop.shoal(*restore, code=1)
