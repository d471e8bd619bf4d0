"""Takes real SQLite and Redis through crashes, restarts, changes, a move and a restore."""

from pathlib import Path

import pytest

from lab import stand_ins
from lab.api import wait_until
from tests.support.backups.cheap_keys import create_cheap_repository
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

DEPLOY = "shoal stack deploy --resolve-image never"
# The open connection keeps SQLite from moving the rows out of its journal.
SQLITE = """
services:
  app:
    image: sqlite
    command:
      - sh
      - -c
      - |
        setup='pragma journal_mode=wal; create table if not exists rows (host); select 1 from rows;'
        (echo "$$setup"; echo .shell touch /tmp/open; sleep 999) | sqlite3 /app/app.db &
        until test -e /tmp/crash; do sleep 0.1; done
        exit 1
    environment: {{VERSION: {version}}}
    volumes: ["./app.db:/app/app.db"]
    healthcheck: {{test: test -e /tmp/open, interval: 1s, retries: 60}}
    stop_signal: SIGKILL
    deploy: {{restart_policy: {{delay: 0s}}, update_config: {{monitor: 1s}}}}
"""
REDIS = """
services:
  db:
    image: redis:7
    command: redis-server --bind db
    volumes: ["data:/data"]
    healthcheck:
      test: redis-cli -h $$HOSTNAME get ready | grep -q yes
      interval: 1s
      retries: 60
  cache:
    image: redis:7
    command: redis-server --bind cache
  setup:
    image: redis:7
    command: >-
      sh -c 'until redis-cli -h cache ping && redis-cli -h db set ready yes; do sleep 1; done'
    depends_on: [db]
  member:
    image: redis:7
    hostname: "member-{{.Task.Slot}}"
    healthcheck:
      test: redis-cli -h member-1 ping && redis-cli -h member-2 ping
      interval: 1s
      retries: 60
    deploy: {replicas: 2}
  worker:
    image: redis:7
    command: >-
      sh -c 'trap "sleep 1; redis-cli -h db get ready >/work/last 2>&1; exit" TERM;
      sleep 999 & wait'
    volumes: ["work:/work"]
    depends_on: [db]
    stop_grace_period: 1m
volumes: {data: , work: }
"""


@pytest.fixture(scope="module")
def shell(cluster):
    shell = LaptopShell(cluster, 2)
    sqlite = stand_ins.Recipe(
        name="sqlite:latest", programs=[Path("/usr/bin/sqlite3")], written={}, config={}
    )
    for recipe in (sqlite, stand_ins.redis()):
        cluster.load(stand_ins.cached(recipe, stand_ins.cache_directory()))
    return shell


def running_task(cluster, service):
    tasks = cluster.machines[0].api.get("/tasks", filters=f'{{"service": ["{service}"]}}')
    return next((task for task in tasks if task["Status"]["State"] == "running"), {})


def test_names_lead_to_tasks_that_are_not_healthy_yet_or_are_being_removed(cluster, shell):
    (shell.home / "names.yaml").write_text(REDIS)
    shell.run(f"{DEPLOY} -f names.yaml names")
    assert shell.run("shoal service exec names_db hostname") == "db\n"
    shell.run("shoal stack rm names")

    def last_answer():
        volumes = (machine.state_dir / "volumes/names_work" for machine in cluster.machines)
        return "".join(path.read_text() for volume in volumes for path in volume.glob("*/last"))

    wait_until(last_answer, "the worker has asked its database", 60)
    assert last_answer() == "yes\n"


def test_rows_in_the_journal_outlive_a_restart(shell):
    shell.run("mkdir diary; touch diary/app.db")
    (shell.home / "diary/compose.yaml").write_text(SQLITE.format(version=1))
    shell.run(f"cd diary; {DEPLOY} diary")
    sqlite = "shoal service exec diary_app sqlite3 /app/app.db"
    shell.run(f"{sqlite} 'insert into rows values (1)'")
    shell.run("shoal stack restart diary")
    assert shell.run(f"{sqlite} 'select count(*) from rows'") == "1\n"


@pytest.mark.release_check
def test_rows_in_the_journal_and_the_host_name_last(cluster, shell):
    def sql(statement):
        return shell.run(f'shoal service exec notes_app sqlite3 /app/app.db "{statement}"')

    def add_row_and_count():
        host = shell.run("shoal service exec notes_app hostname").strip()
        return int(sql(f"insert into rows values ('{host}'); select count(*) from rows"))

    def deploy(version):
        (shell.home / "notes/compose.yaml").write_text(SQLITE.format(version=version))
        shell.run(f"cd notes; {DEPLOY} notes")

    shell.run("mkdir notes; touch notes/app.db")
    deploy(1)
    assert add_row_and_count() == 1

    crashed = running_task(cluster, "notes_app")["ID"]
    shell.run("shoal service exec notes_app touch /tmp/crash || true")
    wait_until(
        lambda: running_task(cluster, "notes_app").get("ID", crashed) != crashed, "a successor", 60
    )
    assert add_row_and_count() == 2

    shell.run("shoal stack restart notes")
    assert add_row_and_count() == 3

    deploy(2)
    assert add_row_and_count() == 4

    task = running_task(cluster, "notes_app")
    [mount] = task["Spec"]["ContainerSpec"]["Mounts"]
    home = cluster.machines[0].api.get(f"/nodes/{task['NodeID']}")
    [other] = {"m1", "m2"} - {home["Description"]["Hostname"]}
    shell.run(f"shoal volume move {mount['Source']} {other}")
    assert add_row_and_count() == 5

    create_cheap_repository(cluster.directory / "repository", shell.home / "kit")
    shell.run(f"shoal backup enable {cluster.directory}/repository --kit kit")
    assert add_row_and_count() == 6
    shell.run("shoal backup restore notes")
    assert add_row_and_count() == 6
    assert sql("select distinct host from rows; pragma integrity_check") == "app\nok\n"

    shell.run("shoal backup disable; shoal stack rm notes")
    deploy(2)
    assert add_row_and_count() == 7
