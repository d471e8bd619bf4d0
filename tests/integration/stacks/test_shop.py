"""Takes orders with `examples/shop` through the changes and failures of a cluster's life."""

import json
from collections.abc import Iterator, Set
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lab import stand_ins
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Client
from tests.support.lab import docker_cli
from tests.support.lab.shop import COMPOSE_FILE, REPLICAS, SHOAL, Customers, Shop, item

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

SECRETS = ("shop_db_password", "shop_redis_password")


@pytest.fixture(scope="module")
def lab(cluster: Cluster) -> Cluster:
    cluster.up(3)
    cluster.load(*stand_ins.shop())
    return cluster


@pytest.fixture
def shop(request: pytest.FixtureRequest, lab: Cluster, tmp_path: Path) -> Iterator[Shop]:
    program = SHOAL if request.param == "shoal" else (docker_cli.newest(),)
    shop = Shop(lab, program, f"shop-{request.param}", 8080, tmp_path)
    for name in SECRETS:
        shop.run("secret", "create", name, "-", data=f"it's the {name}\n")
    yield shop
    if request.session.testsfailed:
        shop.shoal("stack", "ps", "--no-trunc", shop.name, codes=(0, 1))
        for service in ("migrate", "worker", "app", "db", "redis"):
            shop.shoal("service", "logs", "--tail", "10", shop.service(service), codes=(0, 1))
    for machine in lab.machines:  # a failed test may have left it off, cut or drained
        machine.start_daemon()
        machine.heal()
    for machine in lab.machines:
        shop.wait_node(machine, "ready")
    shop.run("stack", "rm", shop.name)
    wait_until(lambda: not shop.via.api.get("/tasks"), "the tasks are gone", 90, 0.1)
    shop.run("secret", "rm", *SECRETS)


@pytest.mark.parametrize("shop", ["shoal", "docker"], indirect=True)
@pytest.mark.release_check
def test_no_acknowledged_order_is_lost(shop: Shop) -> None:
    shop.deploy()
    first = shop.place("db")
    # The database moves to `second`, which then fails. Commands go to the third machine.
    # The uploads have to be elsewhere: a restore succeeds only if the site answers afterwards.
    uploads_home = shop.place("worker")
    others = [machine for machine in shop.cluster.machines if machine is not first]
    second, shop.via = sorted(others, key=lambda machine: machine is uploads_home)
    with Customers(shop.cluster, shop.port) as customers:
        update_and_roll_back_the_app(shop, customers)
        update_the_databases(shop, customers)
        customers.put(first, "/notes/1", "Enjoy")
        drain_and_move(shop, customers, first, second)
        cut(shop, customers, second)
        cut_the_power(shop, customers, second)
        lost = back_up_and_restore(shop, customers, second, first)
        check_orders(shop, customers, lost)
        check_notes(shop, {"1": "Enjoy"})
    assert "PANIC" not in shop.run("service", "logs", shop.service("db"))
    for machine in shop.cluster.machines:
        assert "Traceback" not in machine.log.read_text()


def check_orders(shop: Shop, customers: Customers, lost: Set[int] = frozenset()) -> None:
    """Check that the shop takes orders, and has all acknowledged ones except `lost`."""
    customers.wait_served()
    acknowledged = set(customers.acknowledged)
    stored = stored_orders(shop, customers)
    assert acknowledged - stored == lost
    assert acknowledged <= {int(id) for id in customers.get(shop.via, "/to-ship")}
    wait_until(
        lambda: stored <= {int(id) for id in customers.get(shop.via, "/confirmed")},
        "the worker has confirmed the orders",
        60,
    )


def check_notes(shop: Shop, notes: dict[str, str]) -> None:
    """Check that each replica of the app has the notes, and the worker's card for each."""
    tasks = shop.running("app")
    assert [shop.machine_of(task) for task in tasks] == [shop.place("worker")] * REPLICAS["app"]
    for task in tasks:
        for order, note in notes.items():
            assert ask_replica(shop, task, f"/notes/{order}") == note
            card = partial(ask_replica, shop, task, f"/cards/{order}")
            wait_until(lambda card=card: bool(card()), "the worker has made the card", 60)
            assert card() == f"| {note:^32} |\n"


def ask_replica(shop: Shop, task: dict[str, Any], path: str) -> str:
    """Return a page of this very replica. Raises LabError."""
    machine, container = shop.machine_of(task), task["Status"]["ContainerStatus"]["ContainerID"]
    pid = machine.api.get(f"/containers/{container}/json")["State"]["Pid"]
    get = "busybox", "wget", "-qO-", f"http://127.0.0.1:8000{path}"
    return json.loads(machine.exec("nsenter", f"--net=/proc/{pid}/ns/net", *get))


def stored_orders(shop: Shop, customers: Customers) -> set[int]:
    orders = customers.get(shop.via, "/orders")
    assert all(text == item(int(id)) for id, text in orders.items())
    return {int(id) for id in orders}


def check_waits(shop: Shop, home: Machine) -> None:
    """Check that the database waits for its home, and that `shoal why` says so."""
    wait_until(
        lambda: f"waits for {home.name}" in shop.shoal("why", shop.service("db"), codes=(0, 1)),
        "`shoal why` names the home",
        30,
    )
    wanted = shop.tasks("db", **{"desired-state": ["ready", "running"]})
    assert all(shop.machine_of(task) is home for task in wanted if task.get("NodeID"))


def update_and_roll_back_the_app(shop: Shop, customers: Customers) -> None:
    """No order fails meanwhile."""
    customers.wait_served()
    first = customers.sent
    shop.deploy(SHOP_RELEASE="2")
    assert customers.get(shop.via, "/") == {"release": "2"}
    shop.run("service", "rollback", "--detach", shop.service("app"))
    shop.wait_converged("app")
    assert customers.get(shop.via, "/") == {"release": "1"}
    customers.wait_answered()
    assert {n: why for n, why in dict(customers.failed).items() if n >= first} == {}
    check_orders(shop, customers)


def update_the_databases(shop: Shop, customers: Customers) -> None:
    before = {service: shop.running(service)[0] for service in ("db", "redis")}
    shop.deploy(SHOP_RELEASE="1", DB_CONNECTIONS="120")
    shop.run(
        "service", "update", "--no-resolve-image", "--detach", "--force", shop.service("redis")
    )
    shop.wait_converged("redis")
    for service, old in before.items():
        [new] = shop.running(service)
        assert (new["ID"] != old["ID"], new["NodeID"]) == (True, old["NodeID"])
    check_orders(shop, customers)


def drain_and_move(shop: Shop, customers: Customers, home: Machine, to: Machine) -> None:
    shop.run("node", "update", "--availability", "drain", home.name)
    wait_until(lambda: not home.api.get("/containers/json"), f"{home.name} is empty", 90, 0.1)
    check_waits(shop, home)
    shop.shoal("volume", "move", shop.service("db"), to.name)
    shop.run("node", "update", "--availability", "active", home.name)
    shop.wait_converged()
    assert shop.place("db") is to
    check_orders(shop, customers)
    shop.deploy(detach=True, DB_CONNECTIONS="100")  # the compose file knows nothing of the move
    assert shop.place("db") is to
    check_orders(shop, customers)


def cut(shop: Shop, customers: Customers, home: Machine) -> None:
    [task] = shop.running("db")
    home.cut()
    shop.wait_node(home, "down")
    check_waits(shop, home)
    home.heal()
    shop.wait_node(home, "ready")
    shop.wait_converged()
    assert [one["ID"] for one in shop.running("db")] == [task["ID"]]
    check_orders(shop, customers)


def cut_the_power(shop: Shop, customers: Customers, home: Machine) -> None:
    home.kill()
    shop.wait_node(home, "down")
    check_waits(shop, home)
    home.start_daemon()
    shop.wait_node(home, "ready")
    check_orders(shop, customers)
    shop.wait_converged()
    assert shop.place("db") is home


def back_up_and_restore(shop: Shop, customers: Customers, home: Machine, to: Machine) -> set[int]:
    """Restore a backup on another machine while the home is off. Return the orders that it lacks.

    PostgreSQL loses the orders that were sent after the backup, and may lose those that were open
    during it. It loses no others. Redis, which is not restored, loses none.
    """
    before_backup = set(customers.acknowledged)
    shop.run(
        "service",
        "update",
        "--no-resolve-image",
        "--force",
        "--detach=false",
        shop.service("db-backup"),
    )
    first_after_backup = customers.sent
    customers.wait_served()
    after_backup = {n for n in set(customers.acknowledged) if n >= first_after_backup}
    home.kill()
    first_after_failure = customers.sent
    shop.wait_node(home, "down")
    shop.shoal("volume", "restore", shop.service("db"), "--to", to.name, "--machine-is-off")
    home.start_daemon()  # with the newer files, which must not be used again
    shop.wait_node(home, "ready")
    customers.wait_served()
    shop.wait_converged()
    assert shop.place("db") is to
    lost = set(customers.acknowledged) - stored_orders(shop, customers)
    assert after_backup <= lost <= set(range(first_after_failure)) - before_backup
    return lost


@pytest.mark.parametrize("shop", ["shoal"], indirect=True)
@pytest.mark.release_check
def test_uploads_under_the_host_name_reach_each_replica_and_the_worker(shop: Shop) -> None:
    https, notes = COMPOSE_FILE.with_name("https.yaml"), {}
    for release in ("1", "2"):
        shop.deploy(files=(https,), SHOP_HOST="shop.test", SHOP_RELEASE=release)
        for machine in shop.cluster.machines:
            client = Client(shop.cluster, machine.ip)
            wait_until(lambda c=client: c.get("shop.test/orders").status == 200, "it answers", 120)
            order = f"{release}-{machine.name}"
            notes[order] = f"Greetings from {machine.name}"
            assert client.get(f"shop.test/notes/{order}", put=notes[order]).status == 201
        check_notes(shop, notes)
    assert client.get(f"shop.test/notes/{order}", put=notes[order]).status == 201
    assert client.get(f"shop.test/notes/{order}", put="another note").status == 409
    assert shop.service("uploads") not in shop.shoal("why", "--format", "json")
    shop.run("service", "update", "-d", "--label-rm", "shoal.route", shop.service("web"))
    shop.run("service", "rm", "shoal-proxy")
