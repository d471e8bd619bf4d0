"""Tests the advice with which `shoal node add` ends."""

import pytest

from cli.machines.setup_advice import next_steps


def nodes(managers, workers):
    return {
        id: {
            "Spec": {"Role": "manager" if id in managers else "worker"},
            "Status": {"State": "ready"},
            "Description": {"Hostname": id.upper()},
        }
        for id in managers + workers
    }


def test_a_cluster_that_grows_from_one_machine_is_told_what_it_lacks():
    assert [*next_steps(nodes("a", "bcd"), {"c": "root@c", "d": "root@d"}, {"shop.test"})] == [
        "The cluster has one manager, but it takes three to tolerate a failure.",
        "To get three: shoal node promote C D",
        "Then add them to SHOAL_HOST: ssh://root@c,ssh://root@d",
        "Add the public addresses of C, D to the DNS records of shop.test.",
    ]


@pytest.mark.parametrize(
    ("managers", "workers", "commands"),
    [
        ("a", "b", []),
        ("ab", "", ["add --manager HOST"]),
        ("ab", "cd", ["promote C"]),
        ("abcd", "ef", []),
    ],
)
def test_the_advice_never_leads_to_two_managers(managers, workers, commands):
    lines = [*next_steps(nodes(managers, workers), {}, ())]
    assert [line.partition("shoal node ")[2] for line in lines[1:]] == commands
