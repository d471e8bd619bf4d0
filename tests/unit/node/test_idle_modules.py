"""Tests which modules an idle daemon loads, because each of them uses memory."""

import json
import subprocess
import sys

from tests.support.paths import ROOT

# Modules that are loaded only when they are needed. One careless import could load some of them.
NOT_LOADED = {
    "click",
    "common.docker.docker_plugins",
    "cryptography",
    "importlib.metadata",
    "manager",
    "node.membership.cluster_membership",
    "worker.agent",
    "worker.dockerfile",
    "worker.logdrivers.driver",
    "worker.runtime.shim.shim",
    "worker.volumes.plugin_driver",
    "yaml",
    "zstandard",
}
_LOADED = """
import json, sys
import node.main, node.api.app, node.daemon
print(json.dumps([*sys.modules]))
"""


def test_a_daemon_without_a_cluster_loads_no_unneeded_modules() -> None:
    found = subprocess.run([sys.executable, "-c", _LOADED], capture_output=True, check=True)
    loaded = set(json.loads(found.stdout))
    assert "node.daemon" in loaded
    assert not loaded & NOT_LOADED


def test_each_module_of_the_daemon_can_be_trimmed() -> None:
    """Trimming evaluates annotations, so a type that is not imported has to be in quotes."""
    names = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for package in ("common", "manager", "node", "worker")
        for path in (ROOT / package).rglob("[!_]*.py")
    ]
    for of_shims in ("worker.runtime.foreign", "worker.runtime.shim.run"):
        names.remove(of_shims)
    code = "".join(f"import {name}\n" for name in names) + "node.main.trim_modules()"
    subprocess.run([sys.executable, "-"], input=code, text=True, check=True)


def test_trimming_reaches_all_kinds_of_members_and_keeps_them_working() -> None:
    code = """
import typing
from common.host.memory_tuning import trim_modules
__name__ = "common.example"

class Example:
    "Text"
    @property
    def one(self) -> int:
        "Text"
        return 1
    @staticmethod
    def two() -> int:
        "Text"
        return 2
    @classmethod
    def three(cls) -> int:
        "Text"
        return 3

def names(count: int) -> list[str]: ...
def sizes(count: int) -> list[int]: ...

trim_modules()
one, two, three = (vars(Example)[name] for name in ("one", "two", "three"))
functions = [one.fget, two.__func__, three.__func__]
assert not any(each.__doc__ for each in (Example, one, two, three, *functions))
assert not any(getattr(each, "__annotate__", None) for each in functions)
assert (Example().one, Example.two(), Example.three()) == (1, 2, 3)
assert [typing.get_type_hints(each)["return"] for each in (names, sizes)] == [list[str], list[int]]
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_manager_loads_no_parsers_of_compose_files_and_no_certificates() -> None:
    code = """
import json, os, sys, node.main
before = dict(os.environ)
node.main.import_aiohttp_without_authorities()
assert os.environ == before
import node.api.app, node.daemon, node.agent_factory, node.membership.create_cluster
import manager.components, aiohttp.connector
assert not aiohttp.connector._SSL_CONTEXT_VERIFIED.get_ca_certs()
node.main.trim_modules()
assert node.main.main.__doc__ is node.daemon.Daemon.run.__doc__ is None
assert getattr(node.daemon.Daemon.run, "__annotate__", None) is None
assert getattr(node.main.main, "__annotate__", None) is None
assert node.main._options.__annotations__["return"] is node.main.argparse.ArgumentParser
print(json.dumps([*sys.modules]))
"""
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, check=True)
    loaded = set(json.loads(done.stdout))
    assert "manager.diagnosis.checks" not in loaded
    assert not loaded & {"click", "cryptography", "worker.dockerfile", "yaml", "zstandard"}
