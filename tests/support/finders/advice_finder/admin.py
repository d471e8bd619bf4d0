"""The tired admin, who does the first thing that is advised, without thinking.

The admin knows only whether m3 can be mended. Commands that only show something are run, too, but
do not count as steps.
"""

import shlex
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from lab.api import patience
from tests.support.finders.advice_finder import reading, stack
from tests.support.finders.advice_finder.machines import Machines
from tests.support.finders.advice_finder.reading import Way, Words
from tests.support.finders.advice_finder.site import Site
from tests.support.finders.release_finder.facts import Command

STEPS_MAX = 3
_BETWEEN_LOOKS_S = 5
_EFFECT_S = 30  # advice that is still there so long after it was followed is followed again
_HELPLESS_S = 75  # a trouble may last so long without advice
_PLACEHOLDERS = {"IMAGE": stack.IMAGE, "NODE": "m2"}
_REPLIES = {"[y/N]: ": "y\n", "type 'off': ": "off\n"}


class Finding(AssertionError):
    """The advice has not worked."""


class Admin:
    def __init__(self, site: Site, machines: Machines) -> None:
        self.followed: list[str] = []  # the advice, and what its commands have printed
        self.offered: set[Words] = set()
        self.ran: set[Words] = set()
        self._site = site
        self._machines = machines
        self._taken = Counter[tuple[Words, ...]]()
        self._is_helped = False  # the owner of a preview has been sent to an admin
        self._said = ""

    def mend(self, error: str) -> None:
        """Follow the advice of `error`, and then that of `why`. Raises Finding."""
        way = self._choose(reading.ways_of_error(error)) or self._wait_for_advice()
        while way is not None:
            if self._taken.total() == STEPS_MAX:
                raise Finding(f"after {STEPS_MAX} steps, there is more advice: {way.text}")
            self._follow(way)
            way = self._wait_for_advice()

    def _wait_for_advice(self) -> Way | None:
        """Return a way that two looks in a row have shown, or None if all is well in both."""
        began_s = time.monotonic()
        before: object = None
        while True:
            looked_at_s = time.time()
            time.sleep(_BETWEEN_LOOKS_S)
            way, has_errors = self._look()
            waited_s = (time.monotonic() - began_s) / patience()
            is_well = way is None and not has_errors and self._site.works(looked_at_s)
            state = way.changes if way else is_well
            is_early = way is not None and way.changes in self._taken and waited_s < _EFFECT_S
            if state == before and (is_well or (way and not is_early)):
                return way
            if way is None and not is_well and waited_s > _HELPLESS_S:
                what = "`why` has an error" if has_errors else "the site or its worker is down"
                raise Finding(f"{what}, and nothing is advised that would change it")
            before = state

    def _look(self) -> tuple[Way | None, bool]:
        problems = self._site.why(as_admin=self._is_helped)
        if (said := reading.describe(problems)) != self._said:
            self._site.note(f"$ shoal why {self._site.name}\n{said}")
            self._said = said
        way = self._choose(reading.ways_of_problems(problems))
        return way, any(problem["Severity"] == "error" for problem in problems)

    def _choose(self, ways: Iterable[Way]) -> Way | None:
        ways = list(ways)
        self.offered.update(words for way in ways for words in way.commands)
        return next(self._usable(ways), None)

    def _usable(self, ways: list[Way]) -> Iterator[Way]:
        is_lost = self._machines.trouble == "dead"
        for way in ways:
            if way.is_for_a_person and not way.is_for_a_lost_machine:
                if not is_lost:
                    yield Way(way.text, ())
            elif way.changes:
                yield way
            elif way.is_for_an_admin and not self._is_helped:
                self._is_helped = True
                self._site.note("an admin takes over")
                return
            else:
                for words in way.commands:
                    if words not in self.ran and "run there" not in way.text:
                        self._check(words, self._type(words, as_admin=self._is_helped))

    def _follow(self, way: Way) -> None:
        site = self._site
        self._taken[way.changes] += 1
        self.followed.append(way.text)
        turn = self._taken[way.changes]
        site.note(f"follows: {way.text}")
        if not way.changes:
            self._machines.share(site.name, turn, self._mend_machine)
        if way.needs_a_correction:
            self._correct_the_cause()
        as_admin = way.is_for_an_admin or self._is_helped
        for words in way.changes:
            if words[0] == "node" and words[-1] == "m3" and "--label-add" not in words:
                key = words, turn, as_admin or not site.case.has("preview")
                command = self._machines.share(
                    site.name, key, lambda words=words: self._type(words, as_admin=as_admin)
                )
            else:
                command = self._type(words, as_admin=as_admin)
            self.followed.append(command.output)
            self._check(words, command)

    def _mend_machine(self) -> Command:
        self._machines.mend()
        return Command(0, "", time.monotonic())

    def _correct_the_cause(self) -> None:
        self._site.edit()
        if any(trouble.endswith("variable") for trouble in self._site.case.troubles):
            self._site.run("stack", "env", "unset", "--timeout", "20s", self._site.name, "FONT")

    def _type(self, words: Words, *, as_admin: bool) -> Command:
        shell = self._site.admin if as_admin else self._site.owner
        typed = [_PLACEHOLDERS.get(word, word) for word in words]
        if reading.only_shows(words):
            return shell.run(*typed)
        return shell.run_at_terminal(*typed, reply=_reply)

    def _check(self, words: Words, command: Command) -> None:
        self.ran.add(words)
        line = f"shoal {shlex.join(words)}"
        is_plain = command.exit_code == 0 and reading.only_shows(words)
        output = "" if is_plain else "\n".join(dict.fromkeys(command.output.splitlines()))
        self._site.note(f"$ {line}\nexit code {command.exit_code}\n{output}")
        # One recovery serves all stacks, and rightly fails for a site that is down anyway.
        is_excused = words[:2] == ("node", "recover") and reading.is_only_about(
            command.output, self._machines.troubled_stacks
        )
        if command.exit_code != 0 and not is_excused:
            raise Finding(f"the advised `{line}` exits with {command.exit_code}")
        # Without a terminal, it would have been refused.
        if self._machines.trouble != "dead" and any(map(command.output.count, _REPLIES)):
            raise Finding(f"the advised `{line}` asks, although nothing good is at stake")


def _reply(line: str) -> str:
    return next((reply for end, reply in _REPLIES.items() if line.endswith(end)), "")
