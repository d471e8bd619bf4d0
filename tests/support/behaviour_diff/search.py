"""Compares two players on generated scenarios, and reports what has become worse."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator

from tests.support.behaviour_diff.checkout import CannotCompare
from tests.support.behaviour_diff.comparison import Comparison, Kind, Regression, compare
from tests.support.behaviour_diff.play_server import Reply
from tests.support.finders.cluster_finder.generator import count_setup_steps
from tests.support.finders.shrinking import shrink_steps
from tests.support.scenarios.outcome import with_results
from tests.support.scenarios.text_format import Scenario, Step, to_text

PlayBoth = Callable[[Scenario], tuple[Reply, Reply]]  # on the base, and on the new code


@dataclasses.dataclass(frozen=True)
class Finding:
    seed: int
    kind: Kind
    texts: list[str]
    scenario: Scenario  # with the results of the base; its last step is the one that is worse


class Search:
    def __init__(self, play_both: PlayBoth) -> None:
        self._play_both = play_both
        self.findings: list[Finding] = []
        self.steps = 0
        self.skipped_steps = 0  # those that mean something else in each cluster
        self.differences: list[str] = []  # those that are no findings

    def try_scenario(self, seed: int, scenario: Scenario) -> None:
        """After a difference, the rest begins again on two new clusters. Raises CannotCompare."""
        setup = scenario.steps[: count_setup_steps(scenario)]
        rest = scenario.steps[len(setup) :]
        self.steps += len(rest)
        while rest:
            recorded, comparison = self._compare(dataclasses.replace(scenario, steps=setup + rest))
            self.findings += _findings(seed, recorded, comparison)
            if comparison.difference and not comparison.regressions:
                self.differences.append(f"seed {seed}: {comparison.difference}")
            done = comparison.compared_steps - len(setup)
            if comparison.agreed_steps < len(setup):
                self.skipped_steps += len(rest)
                return
            if done == 0:  # the first step hits other tasks even on new clusters
                self.skipped_steps += 1
                done = 1
            setup = setup + [step for step in rest[:done] if _is_needed_later(step)]
            rest = rest[done:]

    def shrink(self) -> None:
        """Shrink the shortest finding of each kind. All of them would take too long."""
        for kind in Kind:
            if findings := self._of_kind(kind):
                self.findings[self.findings.index(findings[0])] = self._shrunk(findings[0])

    def report(self) -> Iterator[str]:
        """Yield a list of the findings by kind, and then their scenarios."""
        for kind in Kind:
            if findings := self._of_kind(kind):
                yield f"{kind.value.capitalize()}:"
                yield from map(_headline, findings)
                yield ""
        for kind in Kind:
            for finding in self._of_kind(kind):
                details = "\n".join(finding.texts).splitlines()
                title = f"---- Seed {finding.seed}: {kind.value}. The results are the base's."
                header = [f"# {line}" for line in (title, *details)]
                yield to_text(dataclasses.replace(finding.scenario, header=[*header, ""]))

    def _of_kind(self, kind: Kind) -> list[Finding]:
        findings = [finding for finding in self.findings if finding.kind is kind]
        return sorted(findings, key=lambda finding: len(finding.scenario.steps))

    def _compare(self, scenario: Scenario) -> tuple[Scenario, Comparison]:
        base, new = self._play_both(scenario)
        if base.error:
            raise BaseFails(f"the base cannot play this:\n\n{to_text(scenario)}\n{base.error}")
        recorded = with_results(scenario, base.outcomes)
        if new.error:
            crash = Regression(len(scenario.steps) - 1, Kind.CRASH, new.error)
            return recorded, Comparison([crash])
        return recorded, compare(scenario, base.outcomes, new.outcomes)

    def _shrunk(self, finding: Finding) -> Finding:
        smallest = finding

        def is_still_worse(steps: list[Step]) -> bool:
            nonlocal smallest
            try:
                played = self._compare(dataclasses.replace(finding.scenario, steps=steps))
            except BaseFails:  # a step needs one that was left out
                return False
            for candidate in _findings(finding.seed, *played):
                if candidate.kind is finding.kind:
                    smallest = candidate
                    return True
            return False

        setup_steps = count_setup_steps(finding.scenario)
        shrink_steps(finding.scenario.steps, is_still_worse, keep_first=setup_steps)
        return smallest


class BaseFails(CannotCompare):
    """The base cannot play one scenario."""


def _is_needed_later(step: Step) -> bool:
    """Later steps name the machines that have joined, and can lose the files that were written."""
    return all(action.verb in ("join", "write") for action in step.actions)


def _findings(seed: int, scenario: Scenario, comparison: Comparison) -> Iterable[Finding]:
    """Join the regressions of one step and kind. A file that stays lost is named only once."""
    findings: dict[tuple[int, Kind], Finding] = {}
    named = set()
    for regression in comparison.regressions:
        if regression.kind is Kind.VALUE and regression.text in named:
            continue
        named.add(regression.text)
        shortened = dataclasses.replace(scenario, steps=scenario.steps[: regression.step + 1])
        empty = Finding(seed, regression.kind, [], shortened)
        findings.setdefault((regression.step, regression.kind), empty).texts.append(regression.text)
    return findings.values()


def _headline(finding: Finding) -> str:
    step = ", ".join(action.text for action in finding.scenario.steps[-1].actions)
    last_lines = [text.strip().splitlines()[-1] for text in finding.texts]
    return f"  seed {finding.seed}, `{step}`: {'; '.join(last_lines)}"
