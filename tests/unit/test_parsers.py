"""Runs each parser on seeded mutations of valid inputs. `make fuzz` tries many more."""

import os
import re

import pytest

from tests.support.ci_sample import first_in_ci
from tests.support.finders import fuzz
from tests.support.finders.inner_parsers import HANDOVER, MEMBERS, RECORD, pack
from tests.support.finders.parser_table import PARSERS
from tests.support.steps import TooManySteps

FAILURES = (Exception, fuzz.Hang, TooManySteps)


def seeds(part: str) -> range:
    if os.environ.get("PARSER") and (seed := os.environ.get("SEED")):
        return range(int(seed), int(seed) + 1)
    inputs = range(int(os.environ.get("INPUTS", 3 * fuzz.ROUND)))
    return inputs[: fuzz.ROUND] if part == "first" else inputs[fuzz.ROUND :]


@pytest.mark.sweep
@pytest.mark.filterwarnings("ignore::FutureWarning")  # of `re`, about a filter such as [a--z]
@pytest.mark.parametrize("name", [os.environ["PARSER"]] if os.environ.get("PARSER") else PARSERS)
@pytest.mark.parametrize("part", first_in_ci("first", "further"))
def test_a_parser_withstands_mutations(name: str, part: str) -> None:
    parser = PARSERS[name]
    for valid in parser.valid:
        parser.read(valid)
    with fuzz.guarded():
        for seed in seeds(part):
            data = fuzz.mutated(parser, seed)
            try:
                fuzz.check(parser, data)
            except FAILURES as error:
                raise AssertionError(
                    f"{error!r:.200} for {len(data)} bytes: {data!r:.300}\n"
                    f"repeat it with: make fuzz PARSER={name} SEED={seed}"
                ) from error


DEEP = 50_000
FOUND = {
    "certificate": [b"-----BEGIN CERTIFICATE-----" * 8000],
    "labels": [b"loss_grace=" + b"9" * 60_000],
    "api_moment": [b"9" * 60_000],
    "passwd": [b"9" * 5000, b"a\na:x:1:1\nb:x:" + b"9" * 5000 + b":a"],
    "device_rule": [b"c " + b"9" * 5000 + b":1 r"],
    "restart": [b"on-failure:" + b"9" * 5000],
    "settings": [b"dns = " + b"[" * DEEP],
    "duration": [b"9" * 60_000],
    "template": [b'{{pad "a" 9999999999 1}}',
                 b'{{join (split (pad "" 9999 0) " ") (pad "" 99999 0)}}'],
    "agent_message": [b"\x81\xa1a" * DEEP + b"\0", b"\x82\xa4type\xa1\xff\xa1a\0"],
    "manager_message": [b"\x81\xa1a" * DEEP + b"\0"],
    "raft_message": [b"\x94\xa1a\xa1b\x81\xa1a" + b"\x91" * DEEP + b"\0"],
    "tar_header": [b"%011o\0S%011o\0%011o\0\1\1" % (0, 0, 0)],
    "shim_request": [b"[]", b"[" * DEEP, b'{"op":"' + "é".encode() * 200_000 + b'"}'],
    "kernel_log": [b";oom-kill:,task_memcg=/,task=" * 2000],
    "shim_reply": [b'{"n":[]}', b'{"n":1}', b'{"n":1,"ok":1}'],
    "shim_state": [b"[" * DEEP, HANDOVER.replace(b'"lock":3', b'"lock":"3"')],
    "shim_record": [b"[" * DEEP, RECORD.replace(b"1", b"9" * 4200)],
    "raft_snapshot_2": [pack((1, 2, MEMBERS, 0))],
    "store_entry": [b"\x91\x93\1\xa1\xff\0"],
    "stored_json": [b'{"a":' + b"[" * DEEP],
    "log_options": [b"local\nmax-size=" + b"9" * 5000, b"local\nenv-regex=" + b"(" * DEEP,
                    b"local\nenv-regex=a{99999999999}"],
    "rpc_error": [b"[" * DEEP],
    "name_filter": [b"(a+)+$b", b".*" * 30 + b"!", b"(" * DEEP],
}  # fmt: skip


@pytest.mark.parametrize("name", FOUND)
def test_inputs_that_once_broke_a_parser(name: str) -> None:
    with fuzz.guarded():
        for data in FOUND[name]:
            fuzz.check(PARSERS[name], data)


@pytest.mark.parametrize(
    ("read", "error"),
    [
        (lambda text: text[99], IndexError),
        (lambda text: [None for _ in text for _ in text], TooManySteps),
        (lambda text: text * 10**6, AssertionError),
        (lambda text: re.match("(a+)+b", text), fuzz.Hang),
    ],
)
def test_each_kind_of_fault_is_noticed(read, error, monkeypatch: pytest.MonkeyPatch) -> None:
    if error is fuzz.Hang:
        monkeypatch.setattr(fuzz, "_HANG_S", 0.05)
    with fuzz.guarded(), pytest.raises(error):
        fuzz.check(fuzz.Parser(read, ["a"]), b"a" * (999 if error is TooManySteps else 60))
