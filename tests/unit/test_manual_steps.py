"""Checks without a lab that the pages still have what the tests on a lab take from them."""

import re

import pytest

from tests.support import manual, tutorial
from tests.support.lab import reachability
from tests.support.tutorial import Command, Replace, Write


@pytest.mark.parametrize("page", manual.BEFORE)
def test_each_preparation_belongs_to_a_command_of_its_page(page):
    typed = manual.typed(page)
    unused = [key for key in manual.BEFORE[page] if not any(c.startswith(key) for c in typed)]
    assert unused == []


def test_the_first_day_has_its_six_steps():
    beginnings = (
        "pipx",
        "shoal node add",
        "export",
        "shoal stack deploy",
        "shoal route",
        "shoal why",
    )
    lines = re.findall(r"^    \$ (.+)", manual.GUIDES["first-day"].read_text(), re.MULTILINE)
    assert all(line.startswith(words) for line, words in zip(lines, beginnings, strict=True))


@pytest.mark.parametrize(
    ("guide", "pattern", "count"),
    [
        ("from-docker", r"^    # cp -a ", 1),
        ("stateful-services", r"^    services:$", 2),
        ("variables", r"^    \w*\$ .*stack (deploy|env set|rollback)", 7),
        ("staging", r"^    ENV_FILE=", 1),
    ],
)
def test_a_guide_has_the_lines_that_its_test_counts_on(guide, pattern, count):
    assert len(re.findall(pattern, manual.GUIDES[guide].read_text(), re.MULTILINE)) == count


def test_the_table_of_isolation_can_be_read():
    assert set(reachability.documented().values()) == {True, False}


def test_each_command_of_the_tutorial_is_a_step():
    lines = [step.line for step in tutorial.steps(tutorial.PAGE) if isinstance(step, Command)]
    prompted = re.findall(r"^ +\$ (.+)", tutorial.PAGE, re.MULTILINE)
    assert lines == [*prompted, "shoal stack rm --volumes notes"]
    assert lines[0] == "pipx install ."
    assert lines[1].startswith("shoal node add ")


def test_the_edits_of_the_tutorial_give_valid_programs():
    files = {".env": "TITLE=Notes"}
    for step in tutorial.steps(tutorial.PAGE):
        if isinstance(step, Write | Replace):
            files[step.name] = step.apply(files.get(step.name, ""))
            if step.name.endswith(".py"):
                compile(files[step.name], step.name, "exec")
    assert set(files) == {"app.py", "migrate.py", "Dockerfile", "compose.yaml", ".env"}
    assert files[".env"] == "TITLE=Groceries"
    assert "WHERE NOT done ORDER BY id" in files["app.py"]
    assert re.match(r"from app import (?s:.*)ALTER TABLE", files["migrate.py"])


@pytest.mark.parametrize(
    ("shown", "said", "is_found"),
    [
        ("saved 2026-12-29T10:39:22Z: 40.3 MB", "saved 2027-01-02T03:04:05Z: 980 kB", True),
        ("5   20 seconds ago   root", "5  1 minute ago  root", True),
        ("Error: task … has failed", "Error: task web.1 has failed", True),
        ("web: 0 of 2 tasks running: waits", "", True),
        ("Deployment 5 of notes runs.", "Deployment 4 of notes runs.", False),
        ("answers (status 200)", "answers (status 500)", False),
        ("Error: task … has failed", "Error: task web.1 runs", False),
    ],
)
def test_output_is_compared_except_for_what_varies(shown, said, is_found):
    assert tutorial.missing_lines([shown], said) == ([] if is_found else [shown])
