"""Tests flags with a value, in the forms that docker's users write."""

import pytest

from cli.commands.containers.container import container
from cli.flags.docker_compat import normalize_arguments
from cli.main import shoal


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("run --rm=true --init=false -i=1 box", "run --rm -i box"),
        ("run --sig-proxy=false --sig-proxy=true box", "run --no-sig-proxy --sig-proxy box"),
        ("run box prog --rm=true", "run box prog --rm=true"),
        (
            "run -it -e --rm=true --name --tty=true box",
            "run -it -e --rm=true --name --tty=true box",
        ),
        ("run -eA=b -ite --rm=true box --tty=1", "run -eA=b -ite --rm=true box --tty=1"),
        ("run --rm=maybe --nosuch=true box", "run --rm=maybe --nosuch=true box"),
        ("run --no-sig-proxy=false box", "run --sig-proxy box"),
        ("ls extra --all=true", "ls extra --all"),
        ("logs admin --follow=true", "logs admin --follow"),
        ("logs admin -n=5", "logs admin -n 5"),
        ("rm -- --force=true", "rm -- --force=true"),
        ("ps --all=true", "ls --all"),
        ("remove ps", "rm ps"),
        ("nosuch --force=true", "nosuch --force=true"),
    ],
)
def test_flags_with_true_or_false_mean_the_same_as_in_docker(typed: str, meant: str) -> None:
    assert normalize_arguments(container, typed.split()) == meant.split()


def test_an_equals_sign_after_a_short_option_is_not_part_of_its_value() -> None:
    typed = ["run", "-e=A=b", "-itp=80:80", "-eB=c", "box", "-u=1"]
    assert " ".join(normalize_arguments(container, typed)) == "run -e A=b -itp 80:80 -eB=c box -u=1"
    ctx = shoal.make_context("shoal", ["-H=unix:///none", "run", "box", "-H=a", "-v=1"])
    assert (ctx.params["host"], ctx.args) == ("unix:///none", ["box", "-H=a", "-v=1"])
