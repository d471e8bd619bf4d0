"""Moves `examples/shop` from Docker Swarm to Shoal and back, while customers order."""

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from lab import stand_ins
from lab.cluster import Cluster
from tests.support.lab.beside_docker import Both, has_routing_mesh
from tests.support.lab.shop import BUILT, COMPOSE_FILE, REPLICAS, Customers, for_docker, item

pytestmark = [pytest.mark.root, pytest.mark.timeout(3000)]


def compose_file(directory: Path) -> Path:
    """Write the shop's file as this lab's Docker can run it."""
    tree, app = for_docker("python:3.13"), COMPOSE_FILE.parent / "app"
    services = tree["services"]
    sources = {path.name: path for path in (*app.glob("*.py"), *app.glob("migrations/*"))}
    tree["configs"] |= {name: {"file": str(path)} for name, path in sources.items()}
    for name in BUILT:  # the sources are configs, so that no node needs a built image
        services[name] = {"command": "python shop.py", "working_dir": "/app"} | services[name]
        services[name]["configs"] = [
            {"source": source, "target": f"/app/{path.relative_to(app)}"}
            for source, path in sources.items()
        ]
    for name in ("app", "worker"):  # Docker Swarm would give each node uploads of its own
        del services[name]["volumes"]
    del tree["volumes"]["uploads"]
    for service in services.values():
        if check := service.get("healthcheck"):  # Docker 20.10 has no start_interval
            del check["start_interval"]
            check["interval"] = "1s"
        if not has_routing_mesh():
            service.setdefault("deploy", {})["endpoint_mode"] = "dnsrr"
    if not has_routing_mesh():
        services["web"]["ports"] = [{"target": 80, "published": 8080, "mode": "host"}]
    services["backup"]["volumes"] = [f"{directory}:/backups"]
    services["backup"]["deploy"]["endpoint_mode"] = "dnsrr"
    (path := directory / "compose.yaml").write_text(yaml.safe_dump(tree | {"version": "3.9"}))
    return path


@pytest.fixture(scope="module")
def both(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Both:
    made = Both(cluster, 2)
    made.form_swarm()
    made.load(*stand_ins.shop())
    for name in ("shop_db_password", "shop_redis_password"):
        made.cli("secret", "create", name, "-", data=f"it's the {name}\n")
    file = compose_file(tmp_path_factory.mktemp("shop"))
    made.cli("stack", "deploy", "--resolve-image=never", "-c", str(file), "shop")
    made.wait_in_docker({f"shop_{name}": count for name, count in REPLICAS.items()})
    cluster.each(lambda machine: made.migrate("node", on=machine))
    return made


@pytest.fixture(scope="module")
def customers(both: Both) -> Iterator[Customers]:
    with Customers(both.cluster, 8080) as made:
        made.wait_served()
        yield made


def databases(both: Both) -> int:
    """Return the number of PostgreSQL servers on all machines."""
    count = 0
    for machine in both.cluster.machines:
        assert machine.init is not None
        for command in Path(f"/proc/{machine.init.pid}/root/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                count += command.read_bytes().startswith(b"postgres: checkpointer")
    return count


@contextlib.contextmanager
def watched(both: Both) -> Iterator[dict[float, int]]:
    """Give the number of servers at each time within this context, and check that it is 0 or 1."""
    counts, end = {}, threading.Event()

    def watch() -> None:
        while not end.wait(0.1):
            counts[time.monotonic()] = databases(both)

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            yield counts
        finally:
            end.set()
    watching.result()
    assert set(counts.values()) == {0, 1}


def check_orders(both: Both, customers: Customers) -> None:
    customers.wait_served()
    acknowledged = {str(number): item(number) for number in set(customers.acknowledged)}
    assert acknowledged.items() <= customers.get(both.first, "/orders").items()
    assert acknowledged.keys() <= set(customers.get(both.first, "/to-ship"))
    assert databases(both) == 1


def test_no_acknowledged_order_is_lost(both: Both, customers: Customers) -> None:
    assert "has volume shop_db" in both.migrate("plan")
    for verb, runs, rests in (
        ("move", both.first.api, both.docker),
        ("back", both.docker, both.first.api),
    ):
        failed, sent, began = len(customers.failed), customers.sent, time.monotonic()
        with watched(both) as counts:
            both.migrate(verb, "shop")
        check_orders(both, customers)
        away = [at for at, count in counts.items() if count == 0]
        for name, count in REPLICAS.items():
            assert len(both.running(runs, f"shop_{name}")) == count
            assert not both.running(rests, f"shop_{name}")
        print(  # noqa: T201
            f"{verb}: {time.monotonic() - began:.0f} s; {len(customers.failed) - failed} of "
            f"{customers.sent - sent} orders failed; PostgreSQL was away {away[-1] - away[0]:.1f} s"
        )


def test_each_step_may_be_the_last(both: Both, customers: Customers) -> None:
    for verb in ("move", "back"):
        with watched(both):
            assert both.migrate_with_kills(verb, "shop") >= 8
        check_orders(both, customers)
