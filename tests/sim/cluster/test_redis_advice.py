"""A deployment names the option that a member of a Redis Cluster, or of Sentinel, lacks."""

import json
import re
import textwrap

import pytest

from tests.support import manual
from tests.support.cluster.cluster import simulated_cluster

MEMBER = {"command": "redis-server --cluster-enabled yes"}
REPLICA = {"command": "redis-server --replicaof one 6379"}
SENTINEL = {"command": "redis-server /etc/sentinel.conf --sentinel"}
GUIDE = re.findall(r"^    x-member.+\n(?:    .+\n)+", manual.GUIDES["redis"].read_text(), re.M)


def compose(**services):
    named = {name: {"image": "redis:7", **service} for name, service in services.items()}
    return json.dumps({"services": named})


@pytest.mark.parametrize(
    ("file", "advice"),
    [
        (compose(a=MEMBER), ["--cluster-announce-ip a"]),
        (compose(two=REPLICA, watcher=SENTINEL), ["--replica-announce-ip two"]),
        (compose(two=REPLICA), []),
        (compose(a=MEMBER | {"network_mode": "host"}), []),
        (compose(a={"command": "redis-server /etc/redis.conf --cluster-enabled yes"}), []),
        (textwrap.dedent(GUIDE[0]), []),
        (textwrap.dedent(GUIDE[1]), []),
    ],
    ids=["cluster", "sentinel", "no sentinel", "host", "file", "guide 1", "guide 2"],
)
async def test_only_a_missing_option_is_named_and_only_once(file, advice):
    async def advice_of_deployment():
        said = " ".join((await cluster.shoal("stack deploy shop")).output.split())
        return re.findall(r"here with (\S+ \w+)", said)

    async with simulated_cluster() as cluster:
        cluster.registry.push("redis:7")
        cluster.registry.push("redis:8.8")
        cluster.write({"compose.yaml": file})
        assert await advice_of_deployment() == advice
        assert await advice_of_deployment() == []


async def test_the_recipes_have_the_release_that_the_advice_names():
    async with simulated_cluster() as cluster:
        cluster.registry.push("redis:7")
        cluster.write({"compose.yaml": compose(a=MEMBER)})
        said = " ".join((await cluster.shoal("stack deploy shop")).output.split())
    [release] = re.findall(r"releases before Redis ([\d.]+), such as 7.4.9, refuse a name", said)
    assert re.findall(r"image: (\S+)", "".join(GUIDE)) == [f"redis:{release}"] * 2
