"""Checks that a stack which a role has built with the last release keeps its files and cache."""

from pathlib import Path

import pytest

from lab import images, release
from lab.upgrade import PRESENT, Upgrade
from tests.support.formats.release_tenant import KEPT_FILES, Tenant
from tests.support.lab.hidden_files import hide_from_machines

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

# Each build step that really runs adds a line to the cache mount, and copies that into the image.
HELLO = b"""#!/bin/sh
[ -z "$1" ] || exec sleep 999
echo "$EDITION" >>/downloads/runs
cp /downloads/runs /runs
"""


def test_kept_files_and_the_build_cache_outlast_the_upgrade(
    upgrade: Upgrade, releases: Path
) -> None:
    def read(path: str) -> str:
        return tenant.as_admin(f"service exec books_app cat {path}")

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(release.LAST, machines=1, managers=1)
    layers = [images.base_layer(), images.layer({"hello": images.File(HELLO, 0o755)})]
    config = {"Entrypoint": ["/hello"], "Env": [images.PATH]}
    cluster.load(images.archive(cluster.directory / "hello.tar", "hello:1", layers, config))
    tenant = Tenant(cluster, releases / release.LAST)
    tenant.create_stack()
    containers = tenant.containers()

    upgrade.change(cluster.machines[0], PRESENT)
    tenant.deploy()
    tenant.code = release.PRESENT
    tenant.deploy()
    assert tenant.containers() == containers
    tenant.crash()
    assert {path: read(path) for path in KEPT_FILES} == KEPT_FILES

    upgrade.finish()
    (tenant.checkout / "app/page").write_text("another page")
    tenant.deploy()
    assert read("/page") == "another page"
    assert read("/runs").split() == ["first"]

    (tenant.checkout / ".env").write_text("EDITION=second\n")
    tenant.deploy()
    assert read("/runs").split() == ["first", "second"]
    assert read("/store/ledger") == KEPT_FILES["/store/ledger"]
