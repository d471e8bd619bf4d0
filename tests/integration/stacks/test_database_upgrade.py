"""Types docs/guides/stateful-services.md. Debian's PostgreSQL stands for both versions."""

import re
import textwrap

import pytest

from lab import images, stand_ins
from tests.support import manual
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

PAGE = manual.GUIDES["stateful-services"].read_text()
SQL = "shoal stack exec shop db psql -U postgres -Atc"


def write_files(shell):
    blocks = re.findall(r"^    services:\n(?:    .+\n)+", PAGE, re.M)
    quick = r"\g<0>    deploy: {update_config: {monitor: 1ms}}\n"
    for name, block in zip(("compose.yaml", "upgrade.yaml"), blocks, strict=True):
        text = re.sub(r"  (db|app|new):\n", quick, textwrap.dedent(block))
        (shell.home / name).write_text(text)


def database_task(cluster):
    tasks = cluster.machines[0].api.get("/tasks")
    [task] = (
        task
        for task in tasks
        if task["Status"]["State"] == "running" and task["Name"].startswith("shop_db.")
    )
    return task


@pytest.mark.release_check
def test_a_new_tag_is_refused_and_the_steps_bring_the_rows_to_the_new_version(cluster):
    shell = LaptopShell(cluster, 2)
    cluster.load(stand_ins.cached(stand_ins.postgres(), stand_ins.cache_directory()))
    cluster.load(images.web_archive(cluster.directory, 1))
    for machine in cluster.machines:
        machine.api.post("/images/postgres:17/tag?repo=postgres:16")
    write_files(shell)
    first = None
    for command, shown in re.findall(r"^    \$ (.+)\n((?:    [^$\n]+\n)*)", PAGE, re.M):
        is_refused = shown.strip().startswith("Error:")
        said = shell.run(manual.on_lab(command), int(is_refused))
        assert shown.strip() in said
        if first is None and "stack deploy" in command:
            first = database_task(cluster)
            shell.run(f"{SQL} 'create table orders as select 42'")
        if "pg_dumpall" in command:
            assert database_task(cluster)["ID"] == first["ID"]
    assert shell.run(f"{SQL} 'table orders'") == "42\n"
    task = database_task(cluster)
    container = task["Spec"]["ContainerSpec"]
    assert container["Image"] == "postgres:17"
    assert [mount["Source"] for mount in container["Mounts"]] == ["shop_data17"]
    assert "PGDATA=/var/lib/postgresql/data" in task["Status"]["ImageEnv"]
