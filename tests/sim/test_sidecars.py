"""Tests `network_mode: service:NAME` on the simulated cluster."""

import asyncio
import contextlib

import pytest

from common.model.backups import BackupPlanCreate
from common.model.cluster import Cluster
from common.model.node import Node, NodeState
from common.release_versions import FLOOR
from manager.scheduler import sidecar_placement
from tests.sim.cluster.steps import (
    JOB,
    WORKER,
    deploy,
    deploy_role,
    output_of,
    placing_on,
    until_node,
)
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, runs_on, task_states
from tests.support.cluster.registry import Program
from tests.support.cluster.sidecars import escapes
from tests.unit.manager.backups.repository import KIT, error_of

VPN = {"image": "vpn:1", "ports": ["8080:80"]}
APP = {"image": "app:1", "network_mode": "service:vpn"}
ROUTED = {"ports": [], "deploy": {"labels": {"shoal.route": "shop.test:80"}}}
CHECKED = {"healthcheck": {"test": ["CMD", "check"]}}
AFTER_CHECK = {"depends_on": {"vpn": {"condition": "service_healthy"}}}
DATA, KEYS = {"volumes": ["data:/data"]}, {"volumes": ["keys:/keys"]}


def on(constraint):
    return {"deploy": {"placement": {"constraints": [f"node.hostname{constraint}"]}}}


@contextlib.asynccontextmanager
async def tunnel_cluster(workers=0):
    async with simulated_cluster(workers=workers) as cluster:
        for tag in "12":
            cluster.registry.push(f"vpn:{tag}", Program(ports=(), boot_s=2))
            cluster.registry.push(f"app:{tag}", Program(stop_s=3))
        yield cluster
        assert not list(escapes(cluster, "s_app", "s_vpn"))


async def up(cluster, vpn=(), app=(), arguments="s", others=(), **options):
    services = {"vpn": VPN | dict(vpn), "app": APP | dict(app), **dict(others)}
    return await deploy(cluster, arguments, services, volumes=("data", "keys"), **options)


async def pair(cluster):
    """Return the app's process, once it is in the namespace of the only one of the VPN."""

    def is_joined():
        owners = [process.network_owner for process in cluster.running("s_app") if process.is_up]
        return len(owners) == 1 and owners == cluster.running("s_vpn")

    await cluster.until(is_joined, 60)
    if cluster.find_leader():
        assert await cluster.settle(1)
    assert is_joined()
    return only_process(cluster, "s_app")


async def test_it_follows_a_crash_an_update_a_drain_and_a_lost_node():
    own = on("!=m1") | AFTER_CHECK | {"restart": "no"}
    async with tunnel_cluster(workers=2) as cluster:
        await up(cluster, CHECKED, own)
        app = await pair(cluster)
        assert len(cluster.started) == 2
        app.network_owner.exit(1)
        await pair(cluster)
        await up(cluster, CHECKED | {"image": "vpn:2"}, own)
        assert only_process(cluster, "s_app").network_owner.image == "vpn:2"
        await cluster.shoal(f"node drain {app.machine.name}")
        await cluster.until(lambda: app.machine.name not in runs_on(cluster, "s_vpn"))
        moved = await pair(cluster)
        assert moved.machine is not app.machine
        await cluster.shoal(f"node activate {app.machine.name}")
        moved.machine.power_off()
        assert (await pair(cluster)).machine is app.machine
        assert "failed" not in task_states(cluster, "s_app")
        sidecars = [process for process in cluster.started if process.network_owner]
        assert all(one.started_s >= one.network_owner.started_s + 2 for one in sidecars)


async def test_a_node_without_managers_restarts_both_in_order():
    async with tunnel_cluster(workers=1) as cluster:
        await up(cluster, CHECKED, on("==w1") | AFTER_CHECK | {"restart": "no"})
        cluster["m1"].power_off()
        await cluster["w1"].shut_down()
        await cluster["w1"].start()
        app = await pair(cluster)
        assert app.started_s >= app.network_owner.started_s + 2
        app.network_owner.exit(1)
        await asyncio.sleep(2)
        assert app.is_stopping
        cluster["w1"].kill_daemon()
        app.exit(0)
        await cluster["w1"].start()
        app = await pair(cluster)
        await cluster["m1"].start()
        await until_node(cluster, "w1", NodeState.READY)
        assert await pair(cluster) is app


@pytest.mark.parametrize("vpn", [KEYS, {}])
async def test_a_volume_move_takes_both_along(vpn):
    async with tunnel_cluster(workers=1) as cluster:
        await up(cluster, vpn, DATA, others={"other": {"image": "other:1"} | DATA})
        app = await pair(cluster)
        app.write("/data/file", "kept")
        old, new = ("m1", "w1") if app.machine.name == "m1" else ("w1", "m1")
        await cluster.shoal(f"volume move s_data {new}")
        assert (await pair(cluster)).machine.name == new
        await cluster.shoal(f"node drain --move-volumes {new}")
        app = await pair(cluster)
        assert (app.machine.name, app.read("/data/file")) == (old, "kept")


async def test_it_waits_for_its_volume_and_then_fetches_its_owner():
    async with tunnel_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await up(cluster, CHECKED, DATA)
        cluster["w1"].power_off()
        await cluster.until(lambda: runs_on(cluster, "s_vpn") == ["m1"])
        await asyncio.sleep(20)
        assert not cluster.running("s_app")
        assert "s_data" in (await cluster.attempt("why s_app")).output
        await asyncio.sleep(60)
        assert "published port" not in (await cluster.attempt("why")).output
        await cluster["w1"].start()
        assert (await pair(cluster)).machine.name == "w1"
        await cluster.shoal("volume move s_data m1")


async def test_a_recovery_restores_the_volumes_of_both_on_one_node(monkeypatch):
    async with tunnel_cluster(workers=2) as cluster:
        BackupRepository(monkeypatch)
        plan = BackupPlanCreate(kit=KIT, schedule="@yearly")
        assert await error_of(cluster.manager.leader_components.plans.enable(plan)) == ""
        async with placing_on(cluster, "w1"):
            await up(cluster, KEYS, DATA)
        app = await pair(cluster)
        app.write("/data/file", "kept")
        app.network_owner.write("/keys/key", "kept")
        await cluster.shoal("backup run s")
        cluster["w1"].power_off()
        await asyncio.sleep(60)
        await cluster.shoal("node recover --yes --machine-is-off w1")
        app = await pair(cluster)
        assert app.read("/data/file") == app.network_owner.read("/keys/key") == "kept"


async def test_a_new_constraint_moves_both_unless_they_contradict():
    async with tunnel_cluster(workers=1) as cluster:
        await up(cluster, app=on("==m1"))
        await up(cluster, app=on("==w1"))
        assert (await pair(cluster)).machine.name == "w1"
        await up(cluster, KEYS, on("==w1"))
        app = await pair(cluster)
        assert "shares its network" in await output_of(cluster, "volume move s_keys m1", code=1)
        await up(cluster, KEYS, on("==m1"), "--detach s")
        await asyncio.sleep(40)
        assert app.is_up
        assert "network of s_vpn" in (await cluster.attempt("why s_app")).output


async def test_a_route_of_the_owner_leads_to_it_through_releases():
    async with tunnel_cluster() as cluster:
        await deploy(cluster, "s", {"vpn": {"image": "vpn:1"}})
        await up(cluster, ROUTED)
        await up(cluster, ROUTED | {"image": "vpn:2"}, {"image": "app:2"})
        app = await pair(cluster)
        cluster.registry.push("vpn:3", Program(ports=(), exits_after_s=1, exit_code=1))
        await up(cluster, ROUTED | {"image": "vpn:3"}, {"image": "app:2"}, code=1)
        await asyncio.sleep(30)
        assert only_process(cluster, "s_app").network_owner is app.network_owner
        assert cluster.proxies.visit("shop.test").status == 200
        await cluster.shoal("stack rollback s")
        await pair(cluster)


async def test_it_returns_to_the_old_task_if_the_new_owner_answers_with_errors():
    async with tunnel_cluster() as cluster:
        cluster.registry.push("vpn:2", Program(ports=(), http_status=500))
        await up(cluster, ROUTED)
        old = (await pair(cluster)).network_owner
        assert "gets no requests" in await up(cluster, ROUTED | {"image": "vpn:2"}, code=1)
        await asyncio.sleep(10)
        assert cluster.proxies.visit("shop.test").process is old


async def test_the_daily_commands_keep_it_behind_its_owner():
    async with tunnel_cluster() as cluster:
        await up(cluster, arguments="s app")
        vpn = (await pair(cluster)).network_owner
        first = {"deploy": {"update_config": {"order": "start-first"}}}
        await up(cluster, app=first | {"image": "app:2"})
        assert cluster.started[-2].ended_s <= cluster.started[-1].started_s
        assert (await pair(cluster)).network_owner is vpn
        for name in ("s_vpn", "s_app"):
            assert "one replica" in await output_of(cluster, f"service scale {name}=2", code=1)
        only_process(cluster, "s_app").write("/notes", "kept")
        await cluster.shoal("stack stop s vpn")
        assert not cluster.running()
        assert "does not run" in (await cluster.attempt("stack run s app true")).output
        await cluster.shoal("stack start s")
        assert (await pair(cluster)).read("/notes") == "kept"
        await cluster.shoal("stack rm s")
        await cluster.until(lambda: not cluster.running())


async def test_a_job_that_loses_its_network_fails_and_is_not_repeated():
    async with tunnel_cluster() as cluster:
        cluster.registry.push("app:1", WORKER)
        await up(cluster, {"ports": []}, {"deploy": {"mode": "replicated-job"}}, "--detach s")
        await cluster.until(lambda: cluster.running("s_app"))
        only_process(cluster, "s_vpn").exit(1)
        await asyncio.sleep(30)
        assert task_states(cluster, "s_app") == ["failed"]


async def test_a_release_of_the_owner_fails_if_its_sidecar_does_not_come_back():
    def break_app(process):
        if process.network_owner:
            process.program = Program(boot_s=5, exits_after_s=1, exit_code=1)

    async with tunnel_cluster() as cluster:
        cluster.registry.push("app:1", WORKER)
        await up(cluster, {"ports": []})
        cluster.on_start = break_app
        assert "s_app" in await up(cluster, {"ports": [], "image": "vpn:2"}, code=1)


async def test_other_shapes_are_refused():
    async with tunnel_cluster() as cluster:
        for vpn, app, text in [
            ({"deploy": {"replicas": 2}}, {}, "s_vpn cannot be global"),
            ({}, {"deploy": {"mode": "global"}}, "give it one replica"),
            ({}, {"ports": ["81:80"], "dns": "192.0.2.9"}, "move its ports, dns to vpn"),
            ({}, {"networks": ["default"]}, "move its networks"),
            ({}, {"network_mode": "service:other"}, "no such service"),
            ({"network_mode": "host"}, {}, "give both network_mode: host"),
            ({"depends_on": ["app"]}, {}, "is a cycle"),
        ]:
            assert text in await up(cluster, vpn, app, code=1)
        create = "service create --label shoal.network_of=vpn app:1"
        assert "only within a stack" in await output_of(cluster, create, code=1)
        assert not cluster.started


async def test_a_role_joins_neither_another_stack_nor_the_rights_of_an_admin():
    role, strong = deploy_role("s"), {"cap_add": ["NET_ADMIN"]}
    async with tunnel_cluster() as cluster:
        await up(cluster, caller=role)
        await up(cluster, strong)
        await up(cluster, strong, {"image": "app:2"}, caller=role)
        said = await up(cluster, strong, others={"second": APP}, caller=role, code=1)
        assert "network of service s_vpn" in said
        early = "service create -d --name s_early -l com.docker.stack.namespace=s"
        early += " -l shoal.network_of=new app:1"
        said = await output_of(cluster, early, caller=role, code=1)
        assert "s_new, which does not exist" in said
        await deploy(cluster, "s_x", {"db": {"image": "vpn:1"}})
        for name in ("x_db", "s_x_db"):
            labels = f"-l com.docker.stack.namespace=s -l shoal.network_of={name}"
            await cluster.shoal(f"service create --detach --name s_to_{name} {labels} app:1")
        await asyncio.sleep(5)
        assert {process.service for process in cluster.running()} == {"s_vpn", "s_app", "s_x_db"}


async def test_a_stack_of_the_last_release_still_deploys(monkeypatch):
    vpn, two = KEYS | {"ports": []} | on("==m1"), {"deploy": {"replicas": 2}}
    async with tunnel_cluster(workers=1) as cluster:
        await cluster.shoal("swarm update --upgrade hold")
        await cluster.manager.store.update(lambda tx: tx.change(tx.find(Cluster)[0], release=FLOOR))
        assert "upgrade, or remove this line" in await up(cluster, code=1)
        with monkeypatch.context() as older:
            older.setattr("common.compose.shared_networks.attach_sidecars", lambda *_: None)
            await up(cluster, vpn, DATA | on("==w1"))
        assert "finish the cluster's upgrade" in await up(cluster, vpn, DATA)
        await cluster.shoal("swarm update --upgrade finish")
        await cluster.until(lambda: cluster.view().find(Cluster)[0].release != FLOOR, 30)
        assert "does not pass through vpn" in await up(cluster, vpn, DATA | two)
        said = await up(cluster, vpn, DATA, code=1)
        assert "shoal volume move s_data m1" in said
        await cluster.shoal("volume move s_data m1")
        cluster.started.clear()
        await up(cluster, vpn, DATA)
        assert (await pair(cluster)).machine.name == "m1"


async def test_a_node_of_the_last_release_gets_no_sidecar(monkeypatch):
    monkeypatch.setattr(
        sidecar_placement, "node_supports", lambda node, _: node.description.hostname == "w1"
    )
    async with tunnel_cluster(workers=1) as cluster:
        await up(cluster)
        cluster["w1"].power_off()
        await cluster.until(lambda: runs_on(cluster, "s_vpn") == ["m1"])
        await asyncio.sleep(10)
        assert not cluster.running("s_app")
        assert "needs release 0.8.0" in await output_of(cluster, "service ps --no-trunc s_app")


async def test_its_migration_does_not_wait_for_an_owner_that_waits_for_its_port():
    after = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    others = {"migrate": APP | {"image": "job:1", "restart": "no"}}
    async with tunnel_cluster() as cluster:
        cluster.registry.push("job:1", JOB)
        await deploy(cluster, "s", {"vpn": {"image": "vpn:1"}})
        async with asyncio.timeout(60):
            await up(cluster, ROUTED | {"image": "vpn:2"}, after, others=others)
        [job] = [process for process in cluster.started if process.service == "s_migrate"]
        assert job.network_owner is (await pair(cluster)).network_owner


@pytest.mark.parametrize("vpn", [{}, ROUTED])
async def test_both_move_only_if_their_node_lacks_room_for_a_reservation(vpn):
    async with tunnel_cluster(workers=1) as cluster:
        memory = cluster.view().find(Node)[0].description.resources.memory_bytes

        def reserving(percent):
            wanted = {"memory": str(memory * percent // 100)}
            return {"deploy": {"resources": {"reservations": wanted}}}

        others = {"other": {"image": "other:1"} | reserving(50)}
        async with placing_on(cluster, "m1"):
            await up(cluster, vpn, reserving(30), others=others)
        for percent, node in (40, "m1"), (60, "w1"):
            await up(cluster, vpn, reserving(percent), others=others)
            assert (await pair(cluster)).machine.name == node
        assert sum(process.service == "s_vpn" for process in cluster.started) == 2


async def test_a_deployed_owner_that_waits_for_its_sidecar_still_deploys(monkeypatch):
    vpn, others = {"depends_on": ["db"]}, {"db": {"image": "db:1", "depends_on": ["app"]}}
    async with simulated_cluster() as cluster:
        with monkeypatch.context() as older:
            older.setattr("common.compose.shared_networks.attach_sidecars", lambda *_: None)
            await up(cluster, vpn, others=others)
        assert "does not pass through vpn" in await up(cluster, vpn, others=others)
        assert len(cluster.started) == 3


async def test_a_backup_job_can_be_started_by_hand_and_waits_for_its_owner():
    labels = {"shoal.backup": "0 3 * * *", "shoal.backup.by": "saver"}
    saver = APP | {"image": "job:1", "deploy": {"mode": "replicated-job", "replicas": 0}}
    async with tunnel_cluster() as cluster:
        cluster.registry.push("job:1", JOB)
        await up(cluster, app=DATA | {"deploy": {"labels": labels}}, others={"saver": saver})
        await cluster.shoal("service scale s_vpn=0")
        await cluster.shoal("service update --detach --force s_app-backup")
        await asyncio.sleep(5)
        await cluster.shoal("service scale s_vpn=1")
        await cluster.until(lambda: task_states(cluster, "s_app-backup") == ["complete"], 20)
        assert not list(escapes(cluster, "s_app-backup", "s_vpn"))


async def test_a_deployment_says_that_dns_queries_can_bypass_the_tunnel():
    strong = {"cap_add": ["NET_ADMIN"]}
    async with tunnel_cluster() as cluster:
        for vpn, is_said in (strong, True), ({}, False), (strong | {"dns": "192.0.2.9"}, False):
            assert ("DNS queries" in await up(cluster, vpn, arguments="--detach s")) == is_said


async def test_why_blames_it_and_not_the_route_of_its_owner():
    async with tunnel_cluster() as cluster:
        await up(cluster, ROUTED, on("==gone"), "--detach s")
        await asyncio.sleep(130)
        assert "shoal why s_app" in (await cluster.attempt("why s_vpn")).output


@pytest.mark.parametrize(
    ("arguments", "update"),
    [("s", {}), ("--rollback-on-failure s", {}), ("s", {"failure_action": "rollback"})],
)
async def test_the_old_owner_outlasts_two_broken_releases(arguments, update):
    routed = ROUTED | {"deploy": ROUTED["deploy"] | {"update_config": update}}
    async with tunnel_cluster() as cluster:
        await up(cluster, routed)
        old = (await pair(cluster)).network_owner
        for status in (500, 502):
            cluster.registry.push(f"vpn:{status}", Program(ports=(), http_status=status))
            await up(cluster, routed | {"image": f"vpn:{status}"}, arguments=arguments, code=1)
            await pair(cluster)
            assert cluster.proxies.visit("shop.test").process is old
        await up(cluster, routed | {"image": "vpn:2"})
        assert (await pair(cluster)).network_owner.image == "vpn:2"
