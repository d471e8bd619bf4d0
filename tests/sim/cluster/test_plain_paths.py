"""Services share an encrypted network, but their names lead over a plain one."""

import base64
import json
import re
from unittest.mock import patch

import pytest

from common.model.service import Service
from common.model.task import Task
from manager.queries import plain_paths
from tests.sim.cluster.steps import deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.overlay import SimulatedNetworks
from tests.support.fakes.counted_reads import count_reads
from worker.network.dns.name_resolution import NetworkScope, lookup

ENCRYPTED = {"driver_opts": {"encrypted": ""}}
NETWORKS = {"secure": ENCRYPTED, "vault": ENCRYPTED}
BOTH = {"networks": ["default", "secure"]}
SECURE_FIRST = {"networks": ["secure", "default"]}
WARNING = (
    "shop_app reaches shop_db unencrypted over shop_default, although both are on the encrypted "
    "shop_secure (services with such a path: 2); let them share no plain network, or use the name "
    "shop_db.shop_secure"
)


@pytest.fixture(autouse=True)
def wireguard(monkeypatch):
    monkeypatch.setattr(SimulatedNetworks, "tunnel_key", base64.b64encode(b"k" * 32).decode())


def write(cluster, networks=NETWORKS, **services):
    named = {name: {"image": "web:1", **service} for name, service in services.items()}
    cluster.write({"compose.yaml": json.dumps({"services": named, "networks": networks})})


async def words_of(cluster, line, **options):
    return " ".join((await output_of(cluster, line, **options)).split())


def paths_in(said):
    return re.findall(r"(\S+) reaches (\S+) unencrypted", said)


def network_of(cluster, name):
    """Return the network to which `name` leads a task of shop_app."""
    view, table = cluster.view(), cluster["m1"].networks.table
    [app] = view.find(Service, name="shop_app")
    [task] = (task for task in view.find(Task, service_id=app.id) if task.status.is_up)
    scopes = [
        NetworkScope(each.network_id, each.network_name, each.addresses[0].partition("/")[0])
        for each in task.networks_attachments
    ]
    [address] = lookup(table, scopes, name).addresses
    [scope] = (scope for scope in scopes if address in table.vips(scope.network_id))
    return scope.network_name


async def test_a_plan_and_a_deployment_warn_once_and_the_remedies_work():
    async with simulated_cluster() as cluster:
        write(cluster, app=BOTH, db=BOTH)
        for line in ("stack plan shop", "stack deploy shop"):
            said = await words_of(cluster, line, caller=deploy_role("shop"))
            assert WARNING in said
            assert len(paths_in(said)) == 1
        assert network_of(cluster, "db") == "shop_default"
        assert network_of(cluster, "shop_db.shop_secure") == "shop_secure"
        assert network_of(cluster, "db.shop_secure") == "shop_secure"
        # Docker's client updates each service by itself, like this.
        assert WARNING in await words_of(cluster, "service update --detach shop_db")

        write(cluster, app=SECURE_FIRST, db=SECURE_FIRST)
        assert not paths_in(await words_of(cluster, "stack deploy shop"))
        assert network_of(cluster, "db") == "shop_secure"


ROUTED = {"deploy": {"labels": ["shoal.route=a.example.com:80"]}}
ALSO_ROUTED = {"deploy": {"labels": ["shoal.route=b.example.com:80"]}}


@pytest.mark.parametrize(
    ("app", "db", "paths"),
    [
        (SECURE_FIRST, BOTH, [("shop_db", "shop_app")]),
        (BOTH, {"networks": ["secure"]}, []),
        (BOTH, {}, []),
        (BOTH, {"networks": ["default", "vault"]}, []),
        ({"networks": ["vault", "default", "secure"]}, SECURE_FIRST, [("shop_app", "shop_db")]),
        (SECURE_FIRST, BOTH | {"deploy": {"mode": "replicated-job"}}, [("shop_db", "shop_app")]),
        (BOTH, SECURE_FIRST | {"deploy": {"mode": "replicated-job"}}, []),
        (ROUTED, ALSO_ROUTED, []),
    ],
    ids=["one way", "no plain", "no encrypted", "two", "third", "from job", "to job", "routes"],
)
async def test_only_the_first_shared_network_counts(app, db, paths):
    async with simulated_cluster() as cluster:
        write(cluster, app=app, db=db)
        assert paths_in(await words_of(cluster, "stack plan shop")) == paths


async def test_only_paths_of_deployed_and_visible_services_are_named():
    shared = {"plain": {"external": True}, "secure": {"external": True}}
    async with simulated_cluster() as cluster:
        create = "network create -d overlay --label shoal.open_to=shop"
        await cluster.shoal(f"{create} plain")
        await cluster.shoal(f"{create} --opt encrypted secure")
        write(cluster, shared, a={"networks": [*shared]}, b={"networks": [*shared]})
        await cluster.shoal("stack deploy other")
        write(cluster, shared, app={"networks": ["secure"]})
        assert not paths_in(await words_of(cluster, "stack deploy shop"))
        write(cluster, shared, app={"networks": ["secure", "plain"]})
        assert paths_in(await words_of(cluster, "stack deploy shop")) == [("other_a", "shop_app")]
        for line in ("stack plan shop", "stack deploy shop", "service update --detach shop_app"):
            write(cluster, shared, app={"networks": ["secure", "plain"], "command": line})
            assert "other_" not in await words_of(cluster, line, caller=deploy_role("shop"))


async def test_no_pair_of_services_is_visited(monkeypatch):
    count, idle = 20, {"deploy": {"replicas": 0}}
    async with simulated_cluster() as cluster:
        write(cluster, plain=idle, **{f"s{number}": BOTH | idle for number in range(count)})
        await cluster.shoal("stack deploy shop")
        view = cluster.view()
        services, plain = view.find(Service), view.find(Service, name="shop_plain")
        reads = count_reads(monkeypatch)
        assert not plain_paths.warnings(view, plain)
        assert not reads
        with patch.object(plain_paths, "_networks", wraps=plain_paths._networks) as looks:
            [warning] = plain_paths.warnings(view, services)
        assert f"such a path: {count})" in warning
        assert reads[Service] == count
        assert looks.call_count < 5 * count


async def test_encryption_of_an_external_network_is_not_dropped_in_silence():
    async with simulated_cluster() as cluster:
        await cluster.shoal("network create -d overlay secure")
        write(cluster, {"secure": ENCRYPTED | {"external": True}}, app={"networks": ["secure"]})
        said = await words_of(cluster, "stack deploy shop")
        assert "encrypted has no effect on an external network" in said
