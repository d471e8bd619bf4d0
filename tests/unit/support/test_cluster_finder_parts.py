"""What the cluster finder draws, how it reads commands, and how it shrinks."""

import functools
import re

import click
import pytest

from cli.command_table import COMMANDS
from cli.main import shoal
from tests.support.finders.cluster_finder import kept, moves, shapes
from tests.support.finders.cluster_finder.generator import count_setup_steps, generate
from tests.support.finders.cluster_finder.judges import KINDS
from tests.support.finders.cluster_finder.requests import read_request
from tests.support.finders.cluster_finder.shrinking import shrink
from tests.support.finders.cluster_finder.undrawn import undrawn_names
from tests.support.paths import ROOT
from tests.support.scenarios.text_format import COMMAND_VERBS, FAULTS, parse, to_text

pytestmark = pytest.mark.slow

COMPOSE_FILE = """
services:
  web: {image: web:2, depends_on: {migrate: {}}}
  migrate: {image: migrate:1, depends_on: [db]}
  db: {image: postgres:17.1}
  api: {image: api:1}
"""


@functools.cache
def scenarios():
    return [generate(seed) for seed in range(500)]


def actions():
    return [action for one in scenarios() for step in one.steps for action in step.actions]


def command_names(command, words):
    if not isinstance(command, click.Group):
        yield " ".join(words)
        return
    context = click.Context(command)
    for name in COMMANDS if command is shoal else command.list_commands(context):
        yield from command_names(command.get_command(context, name), [*words, name])


def test_each_command_is_either_drawn_or_listed_with_a_reason():
    lines = {action.arguments()[-1] for action in actions() if action.verb in COMMAND_VERBS}
    drawn = {read_request(line, "").command for line in lines}
    names = set(command_names(shoal, []))
    listed = {
        entry: {name for name in names if f"{name} ".startswith(f"{entry} ")}
        for entry in undrawn_names()
    }
    assert [entry for entry, meant in listed.items() if not meant or meant & drawn] == []
    assert names.difference(*listed.values()) == drawn, "draw it in moves.py, or see undrawn.py"


def test_the_usual_seeds_draw_each_fault_manner_and_release():
    verbs = {action.verb for action in actions()}
    assert verbs >= {*FAULTS, *COMMAND_VERBS, "crash", "join", "write"}
    text = "".join(map(to_text, scenarios()))
    signs = [f"-{kind}" for kind in moves.RELEASES if kind != "nowhere"]
    signs += ["5120G", "typo", "--detach", "machines m1 m2 m3", shapes.SHARED, "network_mode"]
    assert [sign for sign in signs if sign not in text] == []


def test_a_seed_gives_the_same_scenario_and_its_file_is_read_back():
    for seed, scenario in enumerate(scenarios()[:50]):
        assert parse(to_text(generate(seed))) == scenario
        assert 0 < count_setup_steps(scenario) < len(scenario.steps)


@pytest.mark.parametrize(
    ("line", "named", "releases"),
    [
        ("stack up --detach shop", "web migrate db api", "web:2 migrate:1 postgres:17.1 api:1"),
        ("stack deploy shop web", "web migrate db", "web:2 migrate:1 postgres:17.1"),
        ("stack deploy --no-deps shop web", "web", "web:2"),
        ("stack stop shop web", "web", ""),
        ("stack env set shop KEY=1", "web migrate db api", ""),
        ("service update --image web:7 --force shop_web", "web", "web:7"),
        ("service scale shop_api=2", "api", ""),
        ("node drain --wait w1", "", ""),
    ],
)
def test_a_command_names_its_services_and_their_releases(line, named, releases):
    request = read_request(line, COMPOSE_FILE)
    keys = [key for key in ("web", "migrate", "db", "api") if request.names(f"shop_{key}")]
    assert keys == named.split()
    assert list(request.releases.values()) == releases.split()


def test_a_scenario_shrinks_to_what_its_failure_needs():
    scenario = parse(
        "machines m1 w1\nfile compose.yaml\n"
        "    services: {web: {image: 'web:1', deploy: {replicas: 2, labels: {a: b}}}}\n"
        "shoal stack deploy shop\npower-off w1\n+2s freeze m1\n+8s start w1\n+9s thaw m1\n"
        "+12s as ci: shoal stack rollback --keep-env --to 1 shop\nshoal stack stop shop"
    )

    def fails(smaller):
        return all(sign in to_text(smaller) for sign in ("replicas", "freeze", "--keep-env"))

    assert to_text(shrink(scenario, fails)).splitlines()[2:] == [
        "    services:",
        "      web:",
        "        image: web:1",
        "        deploy: {replicas: 2}",
        "freeze m1",
        "+7s thaw m1",
        "+10s shoal stack rollback --keep-env shop",
    ]


def test_the_page_marks_exactly_the_guarantees_with_a_known_fault():
    page = (ROOT / "docs/reference/guarantees.md").read_text()
    sections = dict(re.findall(r"(?ms)^## ([^\n]+)\n(.*?)(?=^## |\Z)", page))
    marked = {title.lower() for title, text in sections.items() if "Does not hold yet" in text}
    assert [kind for kind in kept.known_kinds() if not kind.startswith(KINDS)] == []
    assert marked == {kind.partition(":")[0] for kind in kept.known_kinds()}
