"""Checks the links and the commands in all Markdown pages, and the guides' compose files."""

import json
import re
import shlex
from pathlib import Path

import click
import msgspec
import pytest

from cli.main import shoal
from common.compose import project, stack_spec
from common.errors import Invalid
from common.model.stack import StackSpec
from manager.api.admission import admit_spec
from tests.support import manual
from tests.support.paths import ROOT

PAGES = sorted(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/**/*.md", "examples/**/*.md", "vagrant/*.md")
    for path in ROOT.glob(pattern)
)


def anchors(page):
    headings = re.findall(r"^#+ (.+)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in headings}


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_to_files_and_headings(name):
    page, broken = ROOT / name, []
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_the_names_in_the_steps_for_contributors_are_defined_in_their_modules():
    text = (ROOT / "CONTRIBUTING.md").read_text()
    named = re.findall(r"`(\w+)`\s(?:in|of)\s+`([\w/]+\.py)`", text)
    assert named
    for name, path in named:
        definition = rf"(def|class) {name}\b|(^|self\.){name}(:| =)"
        assert re.search(definition, (ROOT / path).read_text(), re.MULTILINE), (name, path)


def test_the_index_or_the_design_overview_links_each_page():
    text = (ROOT / "docs/README.md").read_text() + (ROOT / "docs/design.md").read_text()
    pages = {name.removeprefix("docs/") for name in PAGES if name.startswith("docs/")}
    assert {page for page in pages if f"]({page})" not in text} == {"README.md"}


def unknown_words(words):
    """Return the first unknown command in `words`, or the unknown options before the arguments."""
    command, unknown = shoal, []
    while words:
        word = words.pop(0)
        options = {name: one for one in command.params for name in (*one.opts, *one.secondary_opts)}
        name = word.partition("=")[0]
        if name in options and name.startswith("-"):
            words = words if options[name].is_flag or "=" in word else words[1:]
        elif word.startswith("--") and word not in ("--", "--help"):
            unknown.append(word)
        elif isinstance(command, click.Group) and word[0].isalpha():
            command = command.get_command(click.Context(command), word)
            if command is None:
                return [word]
        elif not word.startswith("-"):
            break
    return unknown


@pytest.mark.parametrize("name", PAGES)
def test_commands_and_their_options_exist(name):
    text = (ROOT / name).read_text().replace("\\\n", " ")
    lines = re.findall(r"^ +\w*[$#] shoal (.+)", text, re.MULTILINE)
    found = {line: unknown_words(shlex.split(line, comments=True)) for line in lines}
    assert {line: words for line, words in found.items() if words} == {}


def test_the_check_finds_unknown_commands_and_options():
    assert unknown_words(["service", "crate"]) == ["crate"]
    assert unknown_words(["service", "create", "--name", "web", "--replica=3"]) == ["--replica=3"]


def test_each_command_of_the_guides_runs_on_a_lab_or_has_a_reason():
    commands = [command for page in manual.PAGES for command in manual.commands(page)]
    typed = [manual.on_lab(command) for command in commands if not manual.is_left_out(command)]
    assert [command for command in typed if not re.match(manual.HARMLESS, command)] == []
    patterns = [*manual.LEFT_OUT, *manual.REPLACED]
    assert [one for one in patterns if not any(re.search(one, text) for text in commands)] == []


def load_and_validate(*texts):
    files = {Path(f"/shop/{number}.yaml"): text.encode() for number, text in enumerate(texts)}
    request = project.LoadOptions(Path("/shop"), tuple(files))
    loaded = project.load_project(request, {}, lambda path: files.get(path, b"DB_PASSWORD=secret"))
    spec = json.dumps(stack_spec.convert_stack(loaded, "shop"))
    for service in msgspec.json.decode(spec, type=StackSpec).services:
        admit_spec(service)


@pytest.mark.parametrize(
    "page", [ROOT / "README.md", *manual.GUIDES.values()], ids=lambda p: p.stem
)
def test_the_compose_files_of_a_guide_are_valid(page):
    files = manual.compose_files(page)
    assert len(files) == len(re.findall(r"^ *services:", page.read_text(), re.MULTILINE))
    for text in files:
        load_and_validate(*dict.fromkeys([files[0], text]))


@pytest.mark.parametrize("deploy", ["{typo: 2}", "{labels: {shoal.typo: x}}"])
def test_the_check_finds_unknown_keys_and_labels(deploy):
    with pytest.raises(Invalid, match="typo"):
        load_and_validate("services: {web: {image: web, deploy: " + deploy + "}}")


def test_the_pipeline_sets_the_host_variable_of_the_staging_guide() -> None:
    """The guide links to the script, so its compose file has to work with it."""
    guide = (ROOT / "docs/guides/staging.md").read_text()
    variable = re.search(r"shoal\.route: \$\{(\w+)", guide)[1]
    assert f" {variable}=pr-" in (ROOT / "examples/deploy-from-ci/pipeline.sh").read_text()


def test_the_pipeline_names_the_label_that_its_backup_variable_needs() -> None:
    label = re.search(r"shoal\.backup: \$\{(\w+).*", (ROOT / "docs/guides/staging.md").read_text())
    assert f" {label[1]}=off " in (ROOT / "examples/deploy-from-ci/pipeline.sh").read_text()
    assert label[0] in (ROOT / "examples/deploy-from-ci/README.md").read_text()
