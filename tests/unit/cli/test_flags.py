"""Tests flags with a value, in the forms that docker's users write."""

import pytest

from cli.commands.containers.container import container
from cli.flags.docker_syntax import spelled_out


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
        ("ls extra --all=true", "ls extra --all"),
        ("rm -- --force=true", "rm -- --force=true"),
        ("ps --all=true", "ls --all"),
        ("remove ps", "rm ps"),
        ("nosuch --force=true", "nosuch --force=true"),
    ],
)
def test_flags_with_true_or_false_mean_the_same_as_in_docker(typed: str, meant: str) -> None:
    assert spelled_out(container, typed.split()) == meant.split()
