"""Types the table of docs/reference/compose-commands.md from top to bottom, and its flags."""

import re
import shlex
import signal

from cli.commands.stacks.stack import stack
from cli.flags.docker_compat import normalize_arguments
from tests.sim.cluster.steps import output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, volume_path
from tests.support.cluster.registry import Program
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/reference/compose-commands.md").read_text()
OF_COMPOSE = """attach bridge build commit config cp create down events exec export images kill logs
    ls pause port ps publish pull push restart rm run scale start stats stop top unpause up version
    volumes wait watch"""
PROJECT = """\
services:
  web: {image: "web:1", ports: ["8080:80"], depends_on: [db]}
  db: {image: "db:1", volumes: ["data:/data"]}
volumes: {data: {}}
"""
# These need a real container. test_stack_streams.py and test_stack_run.py have them on a lab.
ONLY_PARSED = ("stack exec", "stack run", "stack cp")
SAYS = {
    "config": "image: web:1",
    "pull": "shoal service refresh shop_db",
    "ls": "shop",
    "ps web": "*:8080->80/tcp",
    "images": "db:1",
    "volumes": "shop_data",
    "logs web": "listening",
    "events": "shop_web",
    "stats": "shop_web",
}
# The numbers of processes that a row starts, and that run afterwards
CHANGES = {
    "up -d": (2, 2),
    "pull": (1, 2),
    "restart web": (1, 2),
    "scale web=2": (1, 3),
    "stop": (0, 0),
    "start": (3, 3),
    "down web": (0, 1),
    "down": (0, 0),
}


def table(heading):
    """Return the code in the first two columns of the table below `heading`."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    rows = [line.split("|")[1:3] for line in section.splitlines() if line.startswith("|")][2:]
    assert rows
    return [[re.findall("`(.+?)`", cell) for cell in row] for row in rows]


def parse(line):
    name, *words = normalize_arguments(stack, shlex.split(line)[1:])
    stack.commands[name].make_context(name, words)


def test_the_table_has_each_command_of_compose():
    listed = {line.split()[0] for theirs, _ in table("Compose's commands") for line in theirs}
    assert listed == set(OF_COMPOSE.split())


def test_the_listed_flags_are_accepted():
    for commands, flags in table("Compose's flags"):
        for command in commands:
            arguments = {"run": "shop web", "ls": ""}.get(command, "shop")
            parse(f"stack {command} {' '.join(flags).replace('SECONDS', '9')} {arguments}")


async def test_each_row_does_what_compose_does():
    rows = {theirs[0]: lines for theirs, lines in table("Compose's commands")}
    assert rows.keys() >= SAYS.keys() | CHANGES.keys()
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(on_start=lambda process: process.log("listening")))
        cluster.write({"compose.yaml": PROJECT})
        for row, lines in rows.items():
            if row == "pull":
                cluster.registry.push("db:1")
            started, running, said = len(cluster.started), len(cluster.running()), ""
            for line in (line.removeprefix("shoal ") for line in lines):
                if line.startswith(ONLY_PARSED):
                    parse(line)
                else:
                    said += await output_of(cluster, line)
            assert await cluster.settle(1)
            assert SAYS.get(row, "") in said, row
            change = len(cluster.started) - started, len(cluster.running())
            assert change == CHANGES.get(row, (0, running)), row
            if row.startswith("kill"):
                assert only_process(cluster, "shop_web").signals == [signal.SIGHUP]
            if row.startswith("down"):
                assert volume_path(cluster["m1"], "shop_data").exists() == (row != "down -v")


async def test_up_follows_the_flags_for_waiting_and_for_orphans():
    async with simulated_cluster() as cluster:
        cluster.write({"compose.yaml": PROJECT})
        await output_of(cluster, "stack up -d --wait --no-prune shop")
        assert len(cluster.running()) == 2

        cluster.write({"compose.yaml": re.sub(".*web.*\n", "", PROJECT)})
        assert "remove" not in await output_of(cluster, "stack up --remove-orphans shop db")
        said = await output_of(cluster, "stack up --remove-orphans shop")
        assert "remove service shop_web" in said

        cluster.registry.push("db:1", Program(boot_s=20))
        line = "stack up -d --wait --wait-timeout 2 --resolve-image always shop"
        await output_of(cluster, line, code=1)
