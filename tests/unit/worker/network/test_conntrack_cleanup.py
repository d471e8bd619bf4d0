"""Tests which namespaces are searched for stale connections, and in which order."""

from socket import AF_INET
from unittest.mock import sentinel

import pytest

from worker.network.conntrack_cleanup import ConntrackSweepQueue, StaleConnections

ADDRESSES = {"10.0.0.2"}


@pytest.mark.parametrize(
    "urgent",
    [
        StaleConnections(idle=ADDRESSES),
        StaleConnections(ports={(AF_INET, 53): set()}),
        StaleConnections(senders=ADDRESSES, may_hold_clients=True),
    ],
    ids=["idle backend", "published port", "clients of a port"],
)
@pytest.mark.parametrize(
    "patient",
    [StaleConnections(gone=ADDRESSES), StaleConnections(senders=ADDRESSES)],
    ids=["ended backend", "ended sender"],
)
def test_all_stale_connections_are_forgotten_and_misled_udp_first(urgent, patient):
    """Otherwise, a client would wait on its connection to a task that has ended."""
    queue = ConntrackSweepQueue()
    queue.add(StaleConnections(), sentinel.unaffected)
    queue.add(patient, sentinel.client)
    assert not queue.is_urgent
    queue.add(urgent)
    assert queue.is_urgent
    assert queue.pending_namespaces(urgent_only=True) == [None]
    assert not queue.is_urgent
    assert queue.pending_namespaces(urgent_only=False) == [None, sentinel.client]
