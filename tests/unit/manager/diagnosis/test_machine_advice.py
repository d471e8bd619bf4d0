"""In the trial cluster, advice for a machine is typed on the computer."""

import pytest

from common import trial_cluster
from common.model.remedy import command
from manager.diagnosis import machine_advice
from tests.unit.manager.diagnosis.situations import WEB, cluster

__all__ = ["cluster"]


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
    assert problem["Remedy"].endswith("shoal dev stop; shoal dev up --config shoald.toml")


def test_a_command_for_a_machine_names_its_socket() -> None:
    advised = machine_advice.on_machine("m2", command("system", "df"))
    assert str(advised) == "shoal -H 'unix:///home/a b/dev/cluster/m2/run/shoal.sock' system df"
