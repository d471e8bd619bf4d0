"""Plays seeds with Shoal and with each oracle whose answers are not stored yet."""

import hashlib
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from tests.support.finders.arguments import release_code
from tests.support.finders.compare import RECORDED
from tests.support.finders.compare.image_volumes import cases, images, labs
from tests.support.finders.compare.image_volumes.cases import Case
from tests.support.finders.compare.image_volumes.differences import compare
from tests.support.finders.compare.image_volumes.seen import COMPOSE, ORACLES, Seen
from tests.support.finders.compare.image_volumes.shop import layers
from tests.support.paths import ROOT

SIZE = 50
ANSWERS = Path("/var/cache/shoal-lab/compare")
_KEPT_CASES = RECORDED / "image-volumes.jsonl"


class KeptCase(Struct):
    name: str
    case: Case
    answers: dict[str, list[Seen]] = {}  # by oracle


def kept_cases() -> list[KeptCase]:
    return msgspec.json.Decoder(KeptCase).decode_lines(_KEPT_CASES.read_bytes())


def record() -> None:
    """Renew the answers of the kept cases."""
    kept = kept_cases()
    batch = dict(enumerate(one.case for one in kept))
    for oracle in ORACLES:
        for number, steps in play(oracle, batch).items():
            kept[number].answers[oracle] = [replace(seen, output="", process="") for seen in steps]
    _KEPT_CASES.write_bytes(msgspec.json.Encoder().encode_lines(kept))


def faults(seeds: Iterable[int], release: str = "") -> Iterator[tuple[int, list[str]]]:
    """Yield each seed with the faults of the present code, or those of a release or commit."""
    batch = {seed: cases.generate(seed) for seed in seeds}
    theirs = {oracle: _answers(oracle, batch) for oracle in ORACLES}
    ours = theirs.get(release) or play(release, batch)
    for seed, case in batch.items():
        yield seed, compare(case, {oracle: theirs[oracle][seed] for oracle in ORACLES}, ours[seed])


def _answers(oracle: str, batch: dict[int, Case]) -> dict[int, list[Seen]]:
    files = {seed: ANSWERS / oracle / f"{seed}-{_digest(batch[seed])}.json" for seed in batch}
    answers = {
        seed: msgspec.json.decode(file.read_bytes(), type=list[Seen])
        for seed, file in files.items()
        if file.exists()
    }
    # An oracle's error is no answer, so that case is played again.
    answers = {seed: seen for seed, seen in answers.items() if not seen[-1].error}
    if missing := {seed: case for seed, case in batch.items() if seed not in answers}:
        answers |= play(oracle, missing)
        (ANSWERS / oracle).mkdir(parents=True, exist_ok=True)
        for seed in missing:
            files[seed].write_bytes(msgspec.json.encode(answers[seed]))
    return answers


def _digest(case: Case) -> str:
    files = [cases.compose_file(case, step.version, "") for step in case.steps]
    program = layers.SOURCE.read_bytes() if case.shop else images.PROGRAM
    return hashlib.sha256(msgspec.json.encode([case, files, program])).hexdigest()[:12]


def play(player: str, batch: dict[int, Case]) -> dict[int, list[Seen]]:
    """Return what each case sees with an oracle, a release, a commit, or with "" this code."""
    if player == COMPOSE:
        return dict(zip(batch, labs.play_with_compose(batch), strict=True))
    with tempfile.TemporaryDirectory() as directory:
        code = release_code(player, Path(directory)) if player else ROOT
        seen = labs.play_with_shoal(batch, code, is_oracle=player in ORACLES)
        return dict(zip(batch, seen, strict=True))
