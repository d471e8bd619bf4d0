"""Takes real PostgreSQL, MariaDB, Redis and RabbitMQ through their life cycle, on three machines.

The tests are the steps, in order. After each one, a client on the stack's network finds all
orders that were acknowledged, and adds another.
"""

import shutil
from pathlib import Path

import pytest

from lab import images, stand_ins
from lab.api import wait_until
from lab.cluster import SUBNET
from tests.databases import lab_registry
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SETTINGS = {"insecure_registries": [str(SUBNET)]}
DATABASES = ("postgres", "mariadb", "redis", "rabbitmq")
DEADLINE_S = 300


def clients():
    """Return the recipe of an image that has the client of each database, and waits."""
    psql = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
    return stand_ins.Recipe(
        name="clients:1",
        programs=[psql, Path("/usr/bin/mariadb"), Path("/usr/bin/redis-cli")],
        written={"usr/bin/psql": images.File(link=str(psql))},
        config={"Cmd": ["sleep", "100000"], "StopSignal": "SIGKILL"},
    )


class Shop:
    """The stack of the directory `project`, and the orders that its databases should have."""

    def __init__(self, shell, registry):
        self.shell = shell
        self.cluster = shell.cluster
        self.registry = registry
        self.orders = []
        self.variables = {"REGISTRY": registry.host, "RELEASE": 1, "APP_RELEASE": 1}
        self.variables["START_PERIOD"] = "0s"
        shutil.copytree(Path(__file__).with_name("project"), shell.home / "shop")

    def push_databases(self, build):
        for name in DATABASES:
            self.registry.push(getattr(stand_ins, name)(), build)

    def deploy(self, flags="", code=0):
        lines = (f"{name}={value}\n" for name, value in self.variables.items())
        (self.shell.home / "shop/.env").write_text("".join(lines))
        return self.shell.run(f"cd shop; shoal stack deploy {flags} shop", code)

    def exec(self, service, command):
        return self.shell.run(f"shoal service exec shop_{service} {command}")

    def tasks(self, service):
        filters = {"service": [f"shop_{service}"], "desired-state": ["running"]}
        return self.cluster.machines[0].api.get("/tasks", filters=filters)

    def task_ids(self):
        return {task["ID"] for name in DATABASES for task in self.tasks(name)}

    def containers(self, service):
        """Return the running containers of `service`, each with its machine."""
        filters = {"label": [f"com.docker.swarm.service.name=shop_{service}"]}
        return [
            (machine, machine.api.get(f"/containers/{container['Id']}/json"))
            for machine in self.cluster.machines
            for container in machine.api.get("/containers/json", filters=filters)
        ]

    def machine(self, service):
        [(machine, _)] = self.containers(service)
        return machine

    def builds(self):
        return {self.exec(name, "cat /build") for name in DATABASES}

    def is_up(self, service):
        """Say whether `service` has one healthy container, and the leader knows that process."""
        running = [
            task["Status"]["ContainerStatus"]["PID"]
            for task in self.tasks(service)
            if task["Status"]["State"] == "running"
        ]
        states = [container["State"] for _, container in self.containers(service)]
        health = [(state.get("Health") or {}).get("Status", "healthy") for state in states]
        return health == ["healthy"] and running == [state["Pid"] for state in states]

    def wait_until_up(self):
        services = (*DATABASES, "app")
        wait_until(lambda: all(map(self.is_up, services)), "all services are up", DEADLINE_S, 2)

    def check_and_add(self, order):
        """Assert that each database has exactly the acknowledged orders, and add `order`."""
        script = "".join(
            f"echo {name} $(sh /client.sh list {name} | sort); sh /client.sh add {name} {order}; "
            for name in DATABASES
        )
        answers = self.exec("app", f"sh -ec '{script}'").splitlines()
        assert answers == [" ".join([name, *sorted(self.orders)]) for name in DATABASES]
        self.orders.append(order)


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    shell = LaptopShell(cluster)
    shell.environment["SHOAL_HOST"] = cluster.machines[0].host  # sshd does not outlast a reboot
    with lab_registry.running(cluster, tmp_path_factory.mktemp("registry")) as registry:
        shop = Shop(shell, registry)
        shop.push_databases(build=1)
        registry.push(clients(), build=1)
        yield shop


def test_a_slow_first_start_is_left_running(shop):
    def is_left_running(name):
        return any("left running" in task["Status"].get("Err", "") for task in shop.tasks(name))

    assert "start_period" in shop.deploy(code=1)
    wait_until(lambda: all(map(is_left_running, DATABASES)), "all checks fail", DEADLINE_S, 2)
    first = shop.task_ids()
    for name in ("postgres", "mariadb", "rabbitmq"):
        shop.exec(name, "touch /tmp/go")
    wait_until(lambda: shop.is_up("app"), "the client runs", DEADLINE_S, 2)
    shop.exec("app", "redis-cli -e -h redis set ready yes")
    shop.wait_until_up()
    shop.deploy()
    assert shop.task_ids() == first
    shop.check_and_add("first-start")
    shop.variables["START_PERIOD"] = f"{DEADLINE_S}s"  # as the error has advised
    shop.deploy()
    shop.check_and_add("start-period")


def test_a_crash(shop):
    for name in DATABASES:
        [(machine, container)] = shop.containers(name)
        machine.api.post(f"/containers/{container['Id']}/kill")
    shop.wait_until_up()
    shop.check_and_add("crash")


def test_a_restart(shop):
    before = shop.task_ids()
    shop.shell.run("shoal stack restart shop")
    assert shop.task_ids().isdisjoint(before)
    shop.check_and_add("restart")


def test_a_changed_variable(shop):
    shop.variables["RELEASE"] = 2
    shop.deploy()
    assert {shop.exec(name, "sh -c 'echo $RELEASE'") for name in DATABASES} == {"2\n"}
    shop.check_and_add("variable")


def test_a_reboot_of_each_machine(shop):
    for machine in shop.cluster.machines:
        machine.reboot(DEADLINE_S)
        shop.wait_until_up()
    shop.check_and_add("reboot")


def test_a_power_cut_of_all_machines(shop):
    shop.cluster.each(lambda machine: machine.kill())
    shop.cluster.each(lambda machine: machine.start_daemon(DEADLINE_S))
    shop.wait_until_up()
    shop.check_and_add("power-cut")


def test_a_release_of_the_app_leaves_moved_tags_alone(shop):
    before = shop.task_ids()
    shop.push_databases(build=2)
    shop.variables["APP_RELEASE"] = 2
    assert "--resolve-image always" in shop.deploy()
    assert shop.task_ids() == before
    assert shop.builds() == {"1"}
    shop.check_and_add("moved-tag")


def test_the_moved_tags_are_taken_on_request(shop):
    shop.deploy("--resolve-image always")
    assert shop.builds() == {"2"}
    shop.check_and_add("new-image")


def next_machine(shop, service):
    machines = shop.cluster.machines
    return machines[machines.index(shop.machine(service)) - 1]


def test_a_move_to_another_node(shop):
    for name in DATABASES:
        target = next_machine(shop, name)
        shop.shell.run(f"shoal volume move shop_{name} {target.name}")
        assert shop.machine(name) is target
    shop.check_and_add("move")


def test_each_database_starts_on_its_backup(shop):
    (shop.cluster.directory / "repository").mkdir()
    shop.shell.run(f"shoal backup enable {shop.cluster.directory}/repository --kit kit")
    said = shop.shell.run("shoal backup check")
    assert [name for name in DATABASES if f"shop_{name} became healthy" not in said] == [], said
    shop.check_and_add("after-the-backup")


def test_a_restore_brings_the_orders_of_the_backup(shop):
    shop.shell.run("shoal backup restore shop")
    shop.orders.remove("after-the-backup")
    shop.check_and_add("restore")


def test_a_restore_to_another_node(shop):
    shop.shell.run("shoal backup run")
    for name in DATABASES:
        target = next_machine(shop, name)
        shop.shell.run(f"shoal backup restore --to {target.name} shop_{name}")
        assert shop.machine(name) is target
    shop.check_and_add("restore-elsewhere")


def test_a_deployment_after_the_removal_of_the_stack(shop):
    shop.shell.run("shoal backup disable; shoal stack rm shop")
    shop.deploy()
    shop.check_and_add("removal")
