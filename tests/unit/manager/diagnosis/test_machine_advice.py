"""In the trial cluster, advice for a machine is typed on the computer."""

import asyncio
import socket
import ssl
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common import trial_cluster
from common.model.node import NodeCheckResults, UnreachablePeer
from common.model.remedy import command
from common.release_versions import FLOOR
from common.version import VERSION
from manager.alerts.notifications import ALERT_AFTER_S, ErrorTracker
from manager.diagnosis import machine_advice, volume_rights
from manager.manager import FAILURES, Manager
from tests.support import build
from tests.unit.manager.diagnosis.situations import WEB, cluster
from tests.unit.manager.diagnosis.stored_problems import problems
from worker.engine.container_create import _path_hint
from worker.images.registry import registry_client

__all__ = ["cluster"]

RESTART = "shoal dev stop; shoal dev start"
CONFIGURE = "shoal dev stop; shoal dev up --config shoald.toml"
OWN = f"/home/a b/dev/cluster/{socket.gethostname()}"


@pytest.fixture(autouse=True)
def trial(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(trial_cluster.DAEMON_VARIABLE, "/home/a b/dev")


async def test_a_stopped_machine_is_started_and_has_no_directory_to_rescue(cluster):
    await cluster.add_workers("m2")
    await cluster.run("node update --availability pause m1")
    await cluster.run(f"{WEB} --mount type=bind,source=/srv,target=/app web:1")
    await cluster.run("node update --availability active m1")
    assert "no backup" not in (await cluster.run("why")).output
    await cluster.power("m2", on=False)
    remedies = {problem["Name"]: problem["Remedy"] for problem in await cluster.problems()}
    assert remedies == {
        "m2": "start m2: shoal dev start m2; if it runs, see: tail -n 50 "
        "'/home/a b/dev/cluster/m2/daemon.log'. If it is permanently gone: "
        "shoal node rm --force m2",
        "web": "start m2: shoal dev start m2; or use the same directory from another machine: "
        "shoal volume set-home web:/srv NODE",
    }


async def test_rights_are_given_by_dev_up(cluster):
    await cluster.run(f"{WEB} --privileged on web:1")
    [problem] = await cluster.problems()
    assert problem["Remedy"].endswith(CONFIGURE)
    assert "and your earlier settings" in problem["Remedy"]
    assert volume_rights._remedy(build.node("m1"), ["privileged"]) == problem["Remedy"]


async def test_a_route_needs_no_certificate(cluster, monkeypatch):
    await cluster.run(f"{WEB} --label shoal.route=app.example.com:80 web:1")
    assert await cluster.problems() == []
    monkeypatch.delenv(trial_cluster.DAEMON_VARIABLE)
    [problem] = await cluster.problems()
    assert "shoal certificate enable" in problem["Remedy"]


def test_a_command_for_a_machine_names_its_socket() -> None:
    advised = machine_advice.on_machine("m2", command("system", "df"))
    assert str(advised) == "shoal -H 'unix:///home/a b/dev/cluster/m2/run/shoal.sock' system df"


@pytest.mark.parametrize(
    ("checks", "advice"),
    [
        ({"lost": (UnreachablePeer(node_id="m2"),)}, RESTART),
        ({"lost": (UnreachablePeer(node_id="m2", refused_here=("192.0.2.9",)),)}, RESTART),
        ({"lost": (UnreachablePeer(node_id="m2", largest=1400),)}, CONFIGURE),
        ({"lossy": ("m2",)}, RESTART),
        ({"closed_tunnels": ("m2",)}, RESTART),
        ({"conntrack_full": 8}, "run: sudo sysctl -w net.netfilter.nf_conntrack_max=16;"),
    ],
    ids=["blocked", "refused", "mtu", "lossy", "tunnel", "conntrack"],
)
async def test_the_network_is_repaired_from_the_computer(checks, advice):
    checked = replace(build.node("m1"), checks=NodeCheckResults(**checks))
    [found] = await problems(checked, build.node("m2"))
    assert advice in str(found.remedy)
    assert "there" not in str(found.remedy)


async def test_a_restart_ends_a_mix_of_releases():
    def node(name, release):
        built = build.node(name)
        engine = replace(built.description.engine, engine_version=release)
        return replace(built, description=replace(built.description, engine=engine))

    [found] = await problems(node("m1", VERSION), node("m2", FLOOR))
    assert str(found.remedy).endswith(RESTART)


async def test_a_daemon_names_its_own_log():
    log = f"tail -n 50 '{OWN}/daemon.log'"
    failing = Mock(_failed_at=[asyncio.get_running_loop().time()] * FAILURES)
    assert Manager.warnings.fget(failing)[0].endswith(log)
    errors = ErrorTracker(0, ())
    for now in range(int(ALERT_AFTER_S) + 2):
        errors.record_failed_diagnosis(now)
    assert errors.build_notification(()).lines[0].endswith(log)


def test_errors_of_tasks_name_no_file_of_a_server() -> None:
    plain = ssl.SSLError()
    plain.reason = "WRONG_VERSION_NUMBER"
    assert "shoal dev up --config" in registry_client._reason(Mock(os_error=plain))
    assert f"on {OWN}/run/shoal.sock: mount that one." in _path_hint("/var/run/docker.sock")
