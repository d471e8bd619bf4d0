"""Plays the files in `scenarios/`, and compares the results with the recorded ones.

`--rewrite` records them again. Commit a changed result only if you can say why it has changed.
"""

import difflib
from pathlib import Path

import pytest

from tests.support.scenarios.outcome import with_results
from tests.support.scenarios.player import play
from tests.support.scenarios.text_format import ScenarioError, parse, read, to_text

FILES = sorted(Path(__file__).with_name("scenarios").glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
async def test_scenario(path, pytestconfig):
    scenario = read(path)
    transcript = []
    try:
        outcomes = await play(scenario, transcript)
    finally:
        print(*transcript, sep="\n")  # noqa: T201 - pytest shows it after a failure
    recorded = to_text(scenario)
    played = to_text(with_results(scenario, outcomes))
    if pytestconfig.getoption("--rewrite"):
        path.write_text(played, encoding="utf-8")
    elif played != recorded:
        difference = difflib.unified_diff(
            recorded.splitlines(), played.splitlines(), str(path), "now", n=8, lineterm=""
        )
        advice = "If this change is intended, record it with --rewrite."
        pytest.fail("\n".join([*difference, "", advice]), pytrace=False)


async def test_a_watch_of_a_misspelt_service_is_refused():
    steps = "watch web /a\nshoal service create --name web web:1\nwatch wbe /a"
    with pytest.raises(ScenarioError, match="scenario:4: no service named 'wbe'"):
        await play(parse(f"machines m1\n{steps}"))
