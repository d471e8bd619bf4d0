"""Plays seeds with Shoal and with each oracle whose answers are not stored yet."""

import hashlib
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from tests.support.finders.arguments import release_code
from tests.support.finders.compare.image_volumes import cases, images, labs
from tests.support.finders.compare.image_volumes.cases import Case
from tests.support.finders.compare.image_volumes.differences import COMPOSE, ORACLES, Seen, compare
from tests.support.paths import ROOT

SIZE = 50
ANSWERS = Path("/var/cache/shoal-lab/compare")


def faults(seeds: Iterable[int], release: str = "") -> Iterator[tuple[int, list[str]]]:
    """Yield each seed with the faults of the present code, or those of a release or commit."""
    batch = {seed: cases.generate(seed) for seed in seeds}
    theirs = {oracle: _answers(oracle, batch) for oracle in ORACLES}
    ours = theirs.get(release) or _play(release, batch)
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
        answers |= _play(oracle, missing)
        (ANSWERS / oracle).mkdir(parents=True, exist_ok=True)
        for seed in missing:
            files[seed].write_bytes(msgspec.json.encode(answers[seed]))
    return answers


def _digest(case: Case) -> str:
    files = [cases.compose_file(case, step.version, "") for step in case.steps]
    return hashlib.sha256(msgspec.json.encode([case, files, images.PROGRAM])).hexdigest()[:12]


def _play(player: str, batch: dict[int, Case]) -> dict[int, list[Seen]]:
    if player == COMPOSE:
        return dict(zip(batch, labs.play_with_compose(batch), strict=True))
    with tempfile.TemporaryDirectory() as directory:
        code = release_code(player, Path(directory)) if player else ROOT
        seen = labs.play_with_shoal(batch, code, is_oracle=player in ORACLES)
        return dict(zip(batch, seen, strict=True))
