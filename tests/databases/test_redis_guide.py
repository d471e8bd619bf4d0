"""Runs the files of docs/guides/redis.md on real Redis: deployments, failovers, stop and start."""

import re
import shlex
import textwrap

import pytest

from lab import stand_ins
from lab.api import wait_until
from lab.scenario import Scenario
from tests.support import manual

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

# The stand-in has this computer's Redis, whatever its tag says.
PAGE = re.sub(r"image: redis:\S+", "image: redis:7", manual.GUIDES["redis"].read_text())
CLUSTER, SENTINEL = map(textwrap.dedent, re.findall(r"^    x-member.+\n(?:    .+\n)+", PAGE, re.M))
KEYS = "abc"  # each is in the slots of another master


class Shop:
    def __init__(self, cluster, compose):
        self._story, self._compose = Scenario(cluster, lambda _: None), compose
        self._file = cluster.directory / "compose.yaml"

    def shoal(self, line):
        return self._story.shoal(self._story.manager, *shlex.split(line)).strip()

    def deploy(self, release):
        quick = "  deploy:\n    update_config: {monitor: 1ms}\n"
        text = self._compose.replace("  deploy:\n", quick)
        self._file.write_text(text.replace("[NAME=", f"[RELEASE={release}, NAME="))
        self.shoal(f"stack deploy --resolve-image never -c {self._file} shop")

    def redis(self, member, words):
        return self.shoal(f"stack exec shop {member} redis-cli {words}")

    def stop_and_start(self):
        self.shoal("stack stop shop")
        self.shoal("stack start shop")


def until(condition, what):
    wait_until(condition, what, 90, 0.5)


@pytest.fixture(scope="module")
def lab(cluster):
    cluster.up(2, 1)
    cluster.load(stand_ins.cached(stand_ins.redis(), stand_ins.cache_directory()))
    return cluster


@pytest.fixture
def shop(lab, request):
    shop = Shop(lab, request.param)
    shop.deploy(1)
    yield shop
    shop.shoal("stack rm --volumes shop")


@pytest.mark.parametrize("shop", [CLUSTER], ids=["guide"], indirect=True)
def test_a_redis_cluster_survives(shop):
    def count_up(total):
        """Each step adds 1, so a lost value shows in the total."""

        def is_whole():
            lists = [shop.redis(member, "cluster nodes") for member in members]
            return all(len(re.findall(r"^(?!.*fail).* connected", one, re.M)) >= len(members)
                       for one in lists)  # fmt: skip

        until(is_whole, "all members reach each other")
        for member in members:
            until(lambda m=member: "state:ok" in shop.redis(m, "cluster info"), "it is up")
            until(lambda m=member: "link_status:down" not in shop.redis(m, "info"), "it is in sync")
        assert [shop.redis("f", f"-c incr {key}") for key in KEYS] == [str(total)] * len(KEYS)

    members = "abcdef"
    shop.shoal(re.search(r"\$ shoal (stack exec .+)", PAGE)[1])
    count_up(1)
    shop.deploy(2)
    count_up(2)

    master = next(one for one in "abcde" if shop.redis(one, "role").startswith("master"))
    shop.shoal(f"service scale shop_{master}=0")
    others = members.replace(master, "")
    roles = lambda: [shop.redis(one, "role").split()[0] for one in others]  # noqa: E731
    until(lambda: roles().count("master") == 3, "its replica takes over")
    shop.shoal(f"service scale shop_{master}=1")
    count_up(3)
    shop.stop_and_start()
    count_up(4)


@pytest.mark.parametrize("shop", [SENTINEL], ids=["guide"], indirect=True)
def test_sentinel_survives(shop):
    def master():
        return shop.redis("s1", "-p 26379 sentinel get-master-addr-by-name main").split()[0]

    def is_settled():
        replica = {"one": "two", "two": "one"}[master()]
        infos = [shop.redis(one, "-p 26379 info sentinel") for one in ("s1", "s2", "s3")]
        wanted = f"status=ok,address={master()}:6379,slaves=1,sentinels=3"
        in_sync = "master_link_status:up" in shop.redis(replica, "info replication")
        return in_sync and all(wanted in info for info in infos)

    def count_up(total):
        until(is_settled, "one master has one replica")
        assert shop.redis(master(), "incr a") == str(total)

    count_up(1)
    for total in (2, 3, 4):  # the last one leaves the roles swapped
        lost = master()
        shop.shoal(f"service scale shop_{lost}=0")
        until(lambda lost=lost: master() != lost, "the replica takes over")
        shop.shoal(f"service scale shop_{lost}=1")
        count_up(total)
    shop.deploy(2)
    count_up(5)
    shop.stop_and_start()
    count_up(6)
