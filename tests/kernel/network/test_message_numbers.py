"""Checks that a netlink channel that is used for years starts its 32-bit message numbers again."""

import os

import pytest

from worker.network.netlink import connection, rtnl
from worker.network.netlink.connection import ROUTE, NetlinkSocket
from worker.network.netns import NetnsThread

pytestmark = pytest.mark.root


def test_netlink_message_numbers_start_again_at_their_limit() -> None:
    helper = NetnsThread()
    namespace, channel = helper.create(lambda: NetlinkSocket.open(ROUTE))
    try:
        channel._sequence = connection._SEQUENCE_MAX - 1
        # three messages in one batch, which may go beyond the limit
        channel.send([rtnl.set_link_up(1)] * 3)
        assert channel._sequence == connection._SEQUENCE_MAX + 2
        channel.send([rtnl.set_link_up(1)] * 2)
        assert channel._sequence == 2
    finally:
        channel.close()
        os.close(namespace)
        helper.close()
