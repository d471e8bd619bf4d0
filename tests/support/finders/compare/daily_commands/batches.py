"""Plays seeds with Shoal, and with Compose unless its answers are stored."""

import hashlib
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from tests.support.finders.arguments import release_code
from tests.support.finders.compare.daily_commands import cases, labs
from tests.support.finders.compare.daily_commands.cases import Case
from tests.support.finders.compare.daily_commands.differences import Seen, Verdict, compare
from tests.support.finders.compare.image_volumes.batches import ANSWERS
from tests.support.paths import ROOT


def verdicts(seeds: Iterable[int], release: str = "") -> Iterator[tuple[int, Verdict]]:
    """Yield each seed with the verdict on the present code, or on a release or commit."""
    batch = {seed: cases.generate(seed) for seed in seeds}
    theirs = _answers(batch)
    with tempfile.TemporaryDirectory() as directory:
        code = release_code(release, Path(directory)) if release else ROOT
        ours = labs.play_with_shoal(batch, code)
    for seed, case in batch.items():
        yield seed, compare(case, theirs[seed], ours[seed])


def _answers(batch: dict[int, Case]) -> dict[int, list[Seen]]:
    directory = ANSWERS / "daily-commands"
    directory.mkdir(parents=True, exist_ok=True)
    files = {seed: directory / f"{seed}-{_digest(case)}.json" for seed, case in batch.items()}
    answers = {
        seed: msgspec.json.decode(file.read_bytes(), type=list[Seen])
        for seed, file in files.items()
        if file.exists()
    }
    if missing := {seed: case for seed, case in batch.items() if seed not in answers}:
        answers |= labs.play_with_compose(missing)
        for seed in missing:
            if not any(seen.exit_code for seen in answers[seed]):  # an error is no answer
                files[seed].write_bytes(msgspec.json.encode(answers[seed]))
    return answers


def _digest(case: Case) -> str:
    files = [cases.checkout(case, number, is_oracle=True) for number in range(len(case.steps))]
    return hashlib.sha256(msgspec.json.encode([case, files, labs.PROGRAM])).hexdigest()[:12]
