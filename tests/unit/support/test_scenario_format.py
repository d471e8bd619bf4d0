"""The text of scenarios is read without loss, and a mistake is named with its line."""

import random

import pytest

from tests.support.scenarios.text_format import (
    Action,
    Scenario,
    ScenarioError,
    Step,
    parse,
    read,
    to_text,
)
from tests.support.seeds import for_seeds

ACTIONS = (
    "shoal stack env set shop 'TITLE=Café #1'",
    "on w1: shoal swarm leave",
    "edit compose.yaml: replicas: 2 -> replicas: 3",
    "push web:2 as web:latest",
    "write web.1 /data/a: b: c",
    "power-off m1",
    "wait 5s",
)
BODY_LINES = ("exit      0", "  nested: yaml", "\ttab", "a\u2028b")
FILE_LINES = (*BODY_LINES, "# no comment", "+5s no action", "shoal ps")


def random_comments(rng):
    return rng.choices(["", "#", "# shoal ps"], k=rng.randrange(3))


def random_step(rng):
    actions = [Action("file conf/.env")]
    if rng.random() < 0.7:
        delays_s = [0, *rng.choices(range(100), k=rng.randrange(3))]
        actions = [Action(rng.choice(ACTIONS), delay_s) for delay_s in delays_s]
    body = rng.choices(FILE_LINES if actions[0].verb == "file" else BODY_LINES, k=rng.randrange(4))
    if body and rng.random() < 0.5:
        body.insert(rng.randrange(len(body)), "")
    return Step(actions, body, random_comments(rng))


def random_scenario(rng):
    steps = [random_step(rng) for _ in range(rng.randrange(6))]
    footer = rng.choice([[], ["", "# The end."]])
    return Scenario(rng.randint(1, 3), rng.randrange(3), steps, random_comments(rng), footer)


def test_a_written_scenario_is_read_back_also_with_crlf_and_a_byte_order_mark():
    def check(seed):
        scenario = random_scenario(random.Random(seed))
        text = to_text(scenario)
        assert parse(text) == scenario
        assert parse("\ufeff" + text.replace("\n", "\r\n")) == scenario

    for_seeds(check, 300)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", "1: expected a line like `machines"),
        (b"# Hello\nmachines w1", "2: expected a line like `machines"),
        (b"machines m1 w2", "1: expected a line like `machines"),
        (b"machines m1\n\nexplode m1", "3: unknown action 'explode'"),
        (b"machines m1\nfreeze", "2: expected `freeze MACHINE`"),
        (b"machines m1\nfile ../outside", "2: expected `file NAME`"),
        (b"machines m1\nshoal ps 'web", "2: no closing quotation"),
        (b"machines m1\n    exit 0", "2: an indented line has to follow"),
        (b"machines m1\nshoal ps\n  exit 0", "3: indent by four"),
        (b"machines m1\nshoal ps\n    freeze m1", "3: do not indent"),
        (b"machines m1\nshoal ps\n    +1s freeze m1", "3: do not indent"),
        (b"machines m1\nshoal ps\n    # Known fault", "3: do not indent"),
        (b"machines m1\npush web:9 as web:latest", "2: unknown image 'web:9'"),
        (b"machines m1\nshoal ps\n+soon thaw m1", "3: expected `+SECONDSs ACTION`"),
        (b"machines m1\nshoal ps\n    exit 0\n+1s thaw m1", "4: a delayed action has to follow"),
        (b"machines m1\nshoal ps\n+1s file .env", "3: a file is a step of its own"),
        (b"machines m1\n# caf\xe9", "2: this is not UTF-8"),
    ],
)
def test_an_error_names_the_file_and_the_line(tmp_path, text, message):
    path = tmp_path / "wrong.txt"
    path.write_bytes(text)
    with pytest.raises(ScenarioError) as caught:
        read(path)
    assert str(caught.value).startswith(f"{path}:{message}")
