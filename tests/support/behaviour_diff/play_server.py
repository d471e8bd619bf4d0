"""Plays scenarios with the code in the working directory. Each message is a line of JSON."""

import asyncio
import dataclasses
import gc
import logging
import sys
import traceback

import msgspec

from tests.support.scenarios.outcome import Outcome
from tests.support.scenarios.player import play
from tests.support.scenarios.text_format import Scenario, ScenarioError
from tests.support.simulation.virtual_time import VirtualTimeLoop

_YOUNG_OBJECTS = 50_000  # with Python's default, much of the time goes to the garbage collector


@dataclasses.dataclass(frozen=True)
class Reply:
    outcomes: list[Outcome]
    error: str = ""  # why the scenario could not be played to its end


def play_here(scenario: Scenario) -> Reply:
    try:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return Reply(runner.run(play(scenario)))
    except ScenarioError as error:
        return Reply([], str(error))
    except Exception:  # noqa: BLE001 - a crash of the product is a result
        return Reply([], traceback.format_exc())


def main() -> None:
    gc.set_threshold(_YOUNG_OBJECTS)
    logging.root.addHandler(logging.NullHandler())
    for line in sys.stdin:
        reply = play_here(msgspec.json.decode(line, type=Scenario))
        print(msgspec.json.encode(reply).decode(), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
