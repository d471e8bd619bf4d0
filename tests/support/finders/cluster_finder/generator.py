"""Makes a scenario from a seed.

A seed switches on only a few shapes, releases, commands and faults, and then uses each of them
several times. So a rare pair meets far more often than if each move were drawn from all.
"""

import dataclasses
import random
import re
import textwrap
from collections.abc import Callable, Iterator, Sequence

import yaml

from tests.support.finders.cluster_finder.moves import (
    COMMANDS,
    FAULTS,
    PROJECT_FILES,
    RELEASES,
    Kind,
    Move,
    Moves,
)
from tests.support.finders.cluster_finder.shapes import NODE_LABEL, STACK, Project, draw_project
from tests.support.scenarios.text_format import INDENT, INSTANT_VERBS, Scenario, parse

_MOVES = 7
_MOVES_IN_A_STEP = 3
_DELAYS_S = (1, 2, 3, 4, 5, 6, 8, 10, 12)  # from one action to another that overlaps it
# It makes a node fuller than the others, so that new tasks go elsewhere.
_NEIGHBOUR = "shoal service create --name {} --replicas {} --constraint node.hostname=={} other:1"
_DETACHABLE = re.compile(
    r"shoal (service (update|scale|rollback)|stack (deploy|up|rollback|env \w+|stop|start)) "
)


def generate(seed: int) -> Scenario:
    return parse("\n\n".join(_Generator(seed).paragraphs()), f"seed {seed}")


def count_setup_steps(scenario: Scenario) -> int:
    """Return how many steps lead up to the first deployment, or create the first services."""
    lines = [step.actions[0].text for step in scenario.steps]
    if (deploy := f"shoal stack deploy {STACK}") in lines:
        return lines.index(deploy) + 1
    creates = [at for at, line in enumerate(lines) if re.search("--name (web|api) ", line)]
    return max(creates, default=len(lines) - 1) + 1


class _Step:
    """Actions that overlap, each with its moment."""

    def __init__(self, move: Move) -> None:
        self.actions: list[tuple[int, str]] = []
        self.moves: list[Move] = []
        self.add(move, 0)

    def add(self, move: Move, at_s: int) -> None:
        self.actions += [(at_s, line) for line in move.lines]
        if move.repair:
            self.actions.append((at_s + move.repair[0], move.repair[1]))
        self.moves.append(move)

    @property
    def last_s(self) -> int:
        return self.actions[-1][0]

    def takes(self, move: Move) -> bool:
        is_hit_twice = move.machine and any(move.machine == one.machine for one in self.moves)
        # Joining needs a leader, and a fault needs its machine.
        is_join = any(one.lines[0].startswith("join") for one in (move, *self.moves))
        return len(self.moves) < _MOVES_IN_A_STEP and not is_hit_twice and not is_join

    def text(self) -> str:
        (first_s, first), *others = sorted(self.actions, key=lambda action: action[0])
        return "\n".join([first, *(f"+{at_s - first_s}s {line}" for at_s, line in others)])


class _Generator:
    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._kinds = _sample(rng, COMMANDS, rng.choice([2, 2, 3]))
        self._faults = _sample(rng, FAULTS, rng.choice([0, 0, 0, 1, 1, 1, 2, 2]))
        needed = {shape for kind in (*self._kinds, *self._faults) for shape in kind.shapes}
        self._project = draw_project(rng, needed)
        self._machines = _draw_machines(rng, self._project, has_faults=bool(self._faults))
        # A broken release hides what faults do to a good one, so fewer seeds have both.
        count = rng.choice([0, 0, 1, 2] if self._faults else [0, 1, 1, 1, 2, 2])
        releases = rng.choices(list(RELEASES), list(RELEASES.values()), k=count)
        if "image-volume" in self._project.shapes and releases:
            releases += ["writes-crashes"] * 2
        if self._project.shapes & {"front", "route"} and releases:
            releases.append("500")
        self._moves = Moves(rng, self._project, list(self._machines), releases)
        has_pipelines = any(kind.draw is Moves.release_one for kind in self._kinds)
        self._overlap = 0.5 if has_pipelines else rng.choice([0, 0, 0.2, 0.5])
        self._detached = rng.choice([0, 0, 0, 0.5])
        self._interrupted = rng.choice([0, 0, 0, 0, 0, 0.3])
        self._restricted = rng.choice([0, 0, 0, 0, 0.6]) if self._project.is_stack else 0

    def paragraphs(self) -> Iterator[str]:
        yield " ".join(["machines", *self._machines])
        yield from self._setup()
        yield from (step.text() for step in self._draw_steps())

    def _draw_steps(self) -> list[_Step]:
        steps: list[_Step] = []
        is_open = False  # whether further moves may join the last step
        for move in self._draw_moves():
            overlaps = is_open and not move.followers and self._rng.random() < self._overlap
            if overlaps and steps[-1].takes(move):
                steps[-1].add(move, steps[-1].last_s + self._rng.choice(_DELAYS_S))
            else:
                steps += map(_Step, (move, *move.followers))
            is_open = not move.followers
        for step in steps:
            self._add_faults(step)
        return steps

    def _setup(self) -> Iterator[str]:
        project = self._project
        shapes = project.shapes
        if "labelled" in shapes:
            yield from (f"shoal node update --label-add {NODE_LABEL} {m}" for m in self._machines)
        if "busy-manager" in shapes:
            yield _NEIGHBOUR.format("monitor", 2, "m1")
        if "secret" in shapes:
            yield "put token: first"
            yield from (f"shoal {kind} create token token" for kind in ("secret", "config"))
        if not project.is_stack:
            if "job" in shapes:
                yield "shoal service create --name report --mode replicated-job migrate:1"
            for server in project.servers:
                yield f"shoal service create {' '.join(server.flags())} {server.image}"
        else:
            text = yaml.safe_dump(project.compose_file(), sort_keys=False, default_flow_style=None)
            yield "file compose.yaml\n" + textwrap.indent(text.rstrip(), INDENT)
            if "variables" in shapes:
                yield "put .env: KEY=first"
            if "project-files" in shapes:
                yield from (f"put {name}: VERSION=first" for name in PROJECT_FILES)
                for path in ("/run/secrets/key", "/etc/app.conf"):
                    yield f"watch {project.name('web')} {path}"
            yield f"shoal stack deploy {STACK}"
        if "neighbour" in shapes:
            yield _NEIGHBOUR.format("neighbour", 3, project.first_machine)
        if "secret" in shapes:
            flags = "--secret-add token --config-add token"
            yield f"shoal service update {flags} {project.name('web')}"

    def _draw_moves(self) -> Iterator[Move]:
        rng = self._rng
        draws = [kind.draw for kind in self._kinds]
        if Moves.release_one in draws:  # a pipeline for each service
            draws += [Moves.release_one] * 2
        elif rng.random() < 0.85:
            draws += [Moves.release] * min(len(draws), 2)
        has_files = bool(self._project.data_files())
        # An image's volume that no task has written to is a shape of its own.
        if has_files and ("image-volume" not in self._project.shapes or rng.random() < 0.4):
            yield self._moves.write()
        # By the kind of the move that they undo. Until then, other kinds meet its state.
        closers: dict[Callable[[Moves], Move], Move] = {}
        for _ in range(_MOVES):
            draw = rng.choice(draws)
            move = closers.pop(draw, None) or draw(self._moves)
            if move.closer:
                closers[draw] = move.closer
            yield self._in_some_manner(move)
            if has_files and rng.random() < 0.03:
                yield self._moves.write()
        yield from rng.sample(list(closers.values()), len(closers))

    def _in_some_manner(self, move: Move) -> Move:
        *edits, line = move.lines
        if not line.startswith("shoal ") or move.followers:
            return move
        if self._rng.random() < self._detached:
            line = _DETACHABLE.sub(r"\g<0>--detach ", line)
        if self._rng.random() < self._interrupted:
            line = f"for {self._rng.choice(_DELAYS_S)}s: {line}"
        elif line.startswith("shoal stack") and self._rng.random() < self._restricted:
            line = f"as ci: {line}"
        return dataclasses.replace(move, lines=[*edits, line])

    def _add_faults(self, step: _Step) -> None:
        """Let faults begin just after the step does, last into it, or end just before it."""
        if step.moves[0].lines[-1].startswith(INSTANT_VERBS):
            return
        for kind in self._faults:
            fault = kind.draw(self._moves)
            delay_s = self._rng.choice(_DELAYS_S)
            lasts_s = fault.repair[0] if fault.repair else 0
            earlier = [-delay_s, -delay_s - min(lasts_s, 20)]
            if self._rng.random() < 0.7 and step.takes(fault):
                step.add(fault, self._rng.choice([delay_s, *earlier, *earlier]))


def _sample(rng: random.Random, kinds: Sequence[Kind], count: int) -> list[Kind]:
    chosen: list[Kind] = []
    for _ in range(count):
        rest = [kind for kind in kinds if kind not in chosen]
        chosen += rng.choices(rest, [kind.weight for kind in rest])
    return chosen


def _draw_machines(rng: random.Random, project: Project, *, has_faults: bool) -> list[str]:
    """Three managers take much more CPU time, and only a fault makes them elect."""
    web = project.servers[0]
    needs_workers = "worker" in web.constraint
    if has_faults and not needs_workers and rng.random() < 0.2:
        return ["m1", "m2", "m3"]
    if web.limit and web.replicas:  # at times, one replica finds no room
        suitable = max(web.replicas - (rng.random() < 0.15), 2)
    else:
        suitable = rng.choice([2, 2, 3] if web.replicas else [2, 2, 2, 2, 3])
    workers = min(suitable, 2) if needs_workers else suitable - 1
    if "bystander" in project.shapes:
        workers = max(workers, 2)
    return ["m1", *(f"w{number + 1}" for number in range(workers))]
