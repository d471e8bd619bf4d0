"""Runs images that Docker runs, although its own builder would not write them so."""

import json
import os
from pathlib import Path

import pytest

from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount
from tests.integration.engine.secrets_node import printed
from tests.kernel.images.archives import LIMIT, directory, member, tar
from tests.support.fakes.fake_node import engine_node
from worker.images.store.image import parse_image_config
from worker.images.tar.unpack import unpack

pytestmark = pytest.mark.root


def unpacked(base: Path, *archives: bytes) -> list[Path]:
    """Unpack layers, the lowest first, under a strict umask. Return them with the topmost first."""
    before, found = os.umask(0o027), []
    try:
        for number, archive in enumerate(archives):
            found.insert(0, base / str(number) / "fs")
            found[0].mkdir(parents=True)
            (base / "layer.tar").write_bytes(archive)
            unpack(base / "layer.tar", found[0], LIMIT)
    finally:
        os.umask(before)
    return found


async def test_directories_without_an_entry_keep_the_owner_and_mode_from_below(
    tmp_path: Path,
) -> None:
    owned = ("home/app", "again", "gone", "hidden/a", "late")
    layers = unpacked(
        tmp_path / "layers",
        tar(directory("home", 0o711), *(directory(name, 0o750, uid=7, gid=8) for name in owned)),
        b"",
        tar(member("home/app/x"), member("again/x"), member(".wh.gone")),
        tar(
            *map(member, ("tmp/x", "home/app/y", "new/z", "gone/x", "late/x")),
            *map(member, ("hidden/.wh..wh..opq", "hidden/a/x")),
            directory("again", 0o700),
            directory("late", 0o701),
        ),
    )
    wanted = {
        "tmp": "0 0 1777", "home": "0 0 711", "home/app": "7 8 750", "new": "0 0 755",
        "again": "0 0 700", "gone": "0 0 755", "hidden/a": "0 0 755", "late": "0 0 701",
    }  # fmt: skip
    async with engine_node(tmp_path) as node:
        base = node.images.get("busybox")
        node.images.add("odd", (*layers, *node.images.lower_dirs(base.id)), base.config)
        body = ContainerCreate(image="odd", cmd=("stat", "-c", "%u %g %a", *wanted))
        lines = (await printed(node, await node.engine.create(body))).splitlines()
    assert dict(zip(wanted, lines, strict=True)) == wanted


async def test_an_empty_entrypoint_relative_volumes_and_nulls_are_accepted(tmp_path: Path) -> None:
    config = {
        "Entrypoint": [""],
        "cmd": ["cat", "/srv/seed"],
        "Volumes": {"srv": None, "[/data]": {}},
        "Labels": {"a": None},
        "ExposedPorts": {"80/tcp": None},
    }
    raw = json.dumps({"config": config, "rootfs": {"type": "layers", "diff_ids": []}}).encode()
    host = HostConfig(mounts=(Mount(type="tmpfs", target="/n", read_only=True),))
    async with engine_node(tmp_path) as node:
        layers = node.images.lower_dirs(node.images.get("busybox").id)
        node.images.add("odd", layers, parse_image_config(raw, "odd").config)
        ref = await node.engine.create(ContainerCreate(image="odd", host_config=host))
        assert await printed(node, ref) == "from the image"
        mounts = {one["Destination"]: one["RW"] for one in node.engine.inspect(ref)["Mounts"]}
    assert mounts == {"/n": False, "/srv": True, "/[/data]": True}
