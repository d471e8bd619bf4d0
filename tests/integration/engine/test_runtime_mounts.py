"""Checks that the mounts which users ask for behave alike with each OCI runtime."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.model.container import HostConfig
from common.model.mounts import Mount
from tests.integration.engine.host_mounts import mount_here
from tests.integration.engine.runtime_checks import OTHERS
from tests.support.fakes.fake_node import busybox_root, engine_node
from tests.support.inside import begin, inside
from worker.engine.logs.container_logs import LogQuery
from worker.runtime import syscalls as sc

pytestmark = pytest.mark.root
KINDS = ("ro", "rprivate", "rslave", "rshared")
SCRIPT = """
touch /ro/before/file 2>/dev/null; echo written $(ls /ro/before)
for kind in rprivate rslave rshared; do mount -t tmpfs none /$kind/inner; done
echo modes $(stat -c %a /srv /tmp /new /target)
until [ -e /ro/go ]; do sleep 0.02; done
echo arrived $(grep -o '/r[a-z]*/outer' /proc/mounts | sort)
"""


@pytest.fixture
def shared(tmp_path: Path) -> Iterator[Path]:
    top = tmp_path / "shared"
    top.mkdir()
    mount_here(top, sc.MS_PRIVATE)
    try:
        for kind in KINDS:
            (top / kind).mkdir()
            mount_here(top / kind, sc.MS_SHARED)
            for name in ("before", "inner", "outer"):
                (top / kind / name).mkdir()
        mount_here(top / "ro/before")
        yield top
    finally:
        sc.unmount(str(top), sc.MNT_DETACH)


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
async def test_mounts_behave_alike_with_each_runtime(
    tmp_path: Path, shared: Path, runtime: str
) -> None:
    root = busybox_root(tmp_path / "image")
    (root / "srv").chmod(0o750)
    (root / "target").mkdir(0o710)
    (root / "link").symlink_to("/target")
    host = HostConfig(
        runtime=runtime,
        binds=tuple(f"{shared}/{kind}:/{kind}:{kind}" for kind in KINDS),
        tmpfs={"/tmp": "", "/link": "", "/new": ""},
        mounts=(Mount(type="tmpfs", target="/srv"),),
        cap_add=("SYS_ADMIN",),
        security_opt=("apparmor=unconfined",),
    )
    async with engine_node(tmp_path) as node:
        node.images.add("modes", (root,), node.images.get("busybox").config)
        ref = await begin(node, SCRIPT, host, image="modes")
        lines = []
        async for line in node.engine.streams.logs(ref, LogQuery(follow=True)):
            lines.append(line.data.decode().strip())
            if line.data.startswith(b"modes"):
                for kind in KINDS:
                    mount_here(shared / kind / "outer")
                (shared / "ro/go").touch()
        await node.engine.wait(ref)
        lines += [kind for kind in KINDS if os.path.ismount(shared / kind / "inner")]  # noqa: ASYNC240
        assert lines == [
            "written", "modes 750 1777 1777 710", "arrived /rshared/outer /rslave/outer", "rshared"
        ]  # fmt: skip
        if runtime != "runc":  # which gives a tmpfs the mode of the mount point that it has created
            await node.engine.start(ref)
            await node.engine.wait(ref)
            again = [line.data async for line in node.engine.streams.logs(ref)]
            assert again.count(b"modes 750 1777 1777 710\n") == 2


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
@pytest.mark.parametrize("mode", ["rw", "ro"])
async def test_a_mount_keeps_the_restrictions_of_its_source(
    tmp_path: Path, runtime: str, mode: str
) -> None:
    flags = ("ro", "nosuid", "nodev", "noexec")
    async with engine_node(tmp_path) as node:
        for flag in flags:
            (tmp_path / flag).mkdir()
            options = {"type": "none", "o": f"bind,{flag}", "device": str(tmp_path / flag)}
            await node.engine.volumes.create(flag, opts=options)
        host = HostConfig(runtime=runtime, binds=tuple(f"{one}:/{one}:{mode}" for one in flags))
        lines = (await inside(node, "cut -d' ' -f2,4 /proc/mounts", host)).splitlines()
        found = dict(line.split() for line in lines)
        assert [flag for flag in flags if flag not in found[f"/{flag}"].split(",")] == []
        assert found["/noexec"].startswith(mode)


@pytest.mark.parametrize("runtime", ["shoal", *OTHERS])
async def test_a_user_is_looked_up_in_a_mounted_passwd(tmp_path: Path, runtime: str) -> None:
    etc = tmp_path / "etc"
    etc.mkdir()
    (etc / "passwd").write_text("app:x:4321:4322::/:/bin/sh\n")
    async with engine_node(tmp_path) as node:
        for bind in (f"{etc}/passwd:/etc/passwd:ro", f"{etc}:/etc"):
            host = HostConfig(runtime=runtime, binds=(bind,))
            assert await inside(node, "id -u; id -g", host, user="app") == "4321\n4322\n"
