"""The time limit of the loop in which commands wait for managers."""

import pytest

from cli.client.errors import CliError
from cli.client.retry import ManagerRetry


class RotatingClient:
    hosts = ("m1", "m2", "m3")
    host = "m1"
    note = print

    def fail_over(self):
        self.host = self.hosts[self.hosts.index(self.host) - 1]


def test_after_the_time_limit_each_host_is_asked_only_once():
    def ask():
        assert client.host not in asked
        asked.add(client.host)
        raise CliError("no leader")

    client = RotatingClient()
    asked = set()
    with pytest.raises(CliError):
        ManagerRetry(client, lambda _: True, limit_s=-1, pause_s=0).call(ask)
    assert asked == set(client.hosts)
