"""Tests that a short Dockerfile cannot ask for much memory or time."""

import pytest

from common.errors import Invalid
from tests.support.finders.dockerfile_plan import carry_out
from worker.dockerfile.stages import parse_dockerfile

LONG = "FROM a\nENV A=" + "a" * 8000 + "\n"
GROWING = {
    "arguments": "ARG A=ab\n" + "ARG A=$A$A\n" * 40 + "FROM a",
    "environment": "FROM a\nENV A=ab\n" + 'ENV A="${A}${A:-x}"\n' * 40,
    "many copies": LONG + "LABEL " + " ".join(f"l{n}=$A" for n in range(1000)),
    "many lines": LONG + "USER $A\n" * 1000,
    "replacement": LONG + "ENV B=${A//?/$A}",
    "search": LONG + "ENV B=${A/*" + "a" * 4000 + "b/c}",
    "ports": "FROM a\nEXPOSE" + " 1-65535" * 1000,
}


@pytest.mark.parametrize("name", GROWING)
def test_growth_ends_at_the_budget(name: str) -> None:
    with pytest.raises((Invalid, ValueError), match="can add at most 4194304 characters"):
        carry_out(GROWING[name])


def test_large_values_and_all_ports_fit_into_the_budget() -> None:
    carry_out(LONG + "ENV B=${A//a/bb} C=${A##*a}\n" + "USER $A\n" * 100 + "EXPOSE 1-65535")


@pytest.mark.parametrize("digits", [20, 400, 5000])
def test_a_huge_interval_is_refused(digits: int) -> None:
    with pytest.raises(Invalid, match="line 2"):
        parse_dockerfile(f"FROM a\nHEALTHCHECK --interval={'9' * digits}s CMD true")
