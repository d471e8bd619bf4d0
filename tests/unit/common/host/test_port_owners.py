"""Tests the search for the program that uses a port."""

import socket

from common.host import port_owners


def test_a_program_is_found_although_it_closes_other_descriptors() -> None:
    with socket.socket() as gap, socket.create_server(("127.0.0.1", 0)) as server:
        gap.close()  # the search lists its own descriptor under this number, and closes it
        assert port_owners.describe_owner("tcp", server.getsockname()[1])
