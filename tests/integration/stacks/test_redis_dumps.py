"""Tests what a real Redis without a named volume does with a dump of a later version."""

import pytest

from lab import stand_ins
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.release_check, pytest.mark.timeout(400)]

FILE = """
services:
  cache:
    image: redis:7
    command: [redis-server, --save, ""]
    deploy: {update_config: {monitor: 2s}}
"""


def test_a_refused_dump_is_set_aside_without_a_failure(cluster):
    shell = LaptopShell(cluster, 2)
    cluster.load(stand_ins.cached(stand_ins.redis(), stand_ins.cache_directory()))
    (shell.home / "compose.yaml").write_text(FILE)
    shell.run("shoal stack deploy --resolve-image never s")
    shell.run("shoal service exec s_cache sh -c 'echo REDIS0099 >/data/dump.rdb'")
    shell.run("shoal stack restart s")
    assert "PONG" in shell.run("shoal service exec s_cache redis-cli ping")
    assert "REDIS0099" in shell.run("shoal service exec s_cache sh -c 'cat /data/set-aside-*.rdb'")
    assert "Failed" not in shell.run("shoal service ps s_cache")
    shell.run("shoal stack rm --volumes s")
