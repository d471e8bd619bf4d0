"""Cuts a manager off while commands wait on it, through ssh and TLS, and goes on with another."""

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.ssh_lab import Laptop, rent

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

# Shorter limits for the commands that wait. The node sends a sign of life through ssh every 10 s.
QUICK = """
from cli.client import multiplex, watchdog
multiplex.SILENCE_S = watchdog.SILENCE_S = 16
"""
COMPOSE = """
services:
  slow:
    image: busybox:latest
    command: [sleep, "999"]
    deploy: {labels: {shoal.near: nothing}}
"""


@pytest.mark.release_check
def test_waits_end_with_their_manager_and_the_next_one_is_used(cluster: Cluster) -> None:
    cluster.prepare(3)
    laptop = Laptop(cluster)
    cluster.each(lambda machine: rent(machine, laptop))
    cluster.each(
        lambda machine: machine.exec("ln", "-s", "installed", f"{machine.directory}/bin/shoal")
    )
    cluster.up(3)
    first, second, _ = cluster.machines
    first.api.load(images.busybox(laptop.home / "busybox.tar"))
    ways = {
        "ssh": ["-H", ",".join(f"ssh://root@{one.ip}" for one in cluster.machines)],
        "tls": ["-H", ",".join(f"tcp://{one.ip}:2376" for one in cluster.machines), "--tlsverify"],
    }
    ways["tls"] += ["--tlscacert=ci/ca.pem", "--tlscert=ci/cert.pem", "--tlskey=ci/key.pem"]
    # Without a head start that runs out, a slow machine is not taken for a dead one.
    steady = f"{QUICK}import cli.client.failover as m; m.HEAD_START_S = 60"
    laptop.shoal(*ways["ssh"], "access", "add", "ci", "--role=admin", change=steady)
    box = ("--name=box", "busybox", "sh", "-c", "echo begun; exec sleep 999")
    laptop.shoal(*ways["ssh"], "run", "-d", *box, change=steady)
    wait_until(
        lambda: "Warning" not in laptop.start(*ways["tls"], "ps").communicate()[0], "TLS", 60
    )
    (laptop.home / "compose.yaml").write_text(COMPOSE)

    waiting = {}
    for way, host in ways.items():
        for words in (
            ("logs", "-f", "box"),
            ("exec", "-i", "box", "sh", "-c", "echo begun; cat"),
            ("events", "--since=1h"),
            ("service", "create", "--no-resolve-image", "--constraint=node.id==no", "busybox"),
            ("stack", "deploy", "--resolve-image=never", "-f", "compose.yaml", way),
        ):
            process = waiting[way, words[0]] = laptop.start(*host, *words, change=steady)
            assert process.stdout is not None
            assert process.stdout.readline()
        wait_until(lambda it=way: first.api.get(f"/services/{it}_slow"), "it is deployed", 60)
    assert [key for key, process in waiting.items() if process.poll() is not None] == []
    first.cut()
    for way in ways:
        typing = waiting[way, "exec"].stdin
        assert typing is not None
        print("TCP sends no keep-alive while this is unconfirmed", file=typing, flush=True)

    for host in ways.values():
        said = laptop.shoal(*host, "rm", "-f", "box", code=1)
        assert "Warning: using" in said
        assert "changes only one node" in said

    def has_new_leader() -> bool:
        leaders = [one for one in second.api.get("/nodes") if one["ManagerStatus"].get("Leader")]
        return any(one["Description"]["Hostname"] != first.name for one in leaders)

    wait_until(has_new_leader, "another manager leads", 60)
    assert "ssh_slow" in laptop.shoal(*ways["tls"], "service", "rm", "ssh_slow")
    assert "tls_slow" in laptop.shoal(*ways["ssh"], "service", "rm", "tls_slow")
    for way in ways:
        with waiting.pop((way, "events")) as events:
            assert any("service remove" in line for line in events.stdout)
            events.terminate()
    for (_, command), process in waiting.items():
        said = process.communicate()[0]
        assert process.returncode == 1, said
        assert first.ip in said
        assert {"stack": "Error: deployment 1 of", "service": "could not start"}.get(
            command, "does not answer"
        ) in said
