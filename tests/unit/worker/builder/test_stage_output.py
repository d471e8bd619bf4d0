"""Checks that the output of stages is printed one after the other, although they run together."""

import os
from pathlib import Path
from typing import Any

from worker.builder.stage_output import StageOutput


async def test_output_of_a_later_stage_waits_until_it_is_its_turn(tmp_path: Path) -> None:
    lines: list[str] = []

    async def report(item: dict[str, Any]) -> None:
        lines.append(item["stream"])

    first, second = StageOutput(report, tmp_path), StageOutput(report, tmp_path)
    await second.write_text("early\n")
    await first.start_printing()
    await first.write_text("one")
    await second.write_text("ä")
    assert lines == ["one"]
    await second.start_printing()
    await second.write_text("late")
    await second.start_printing()
    assert lines == ["one", "early\n", "ä", "late"]
    assert os.listdir(tmp_path) == []  # the waiting data is in files without a name
    for voice in (first, second):
        voice.close()
