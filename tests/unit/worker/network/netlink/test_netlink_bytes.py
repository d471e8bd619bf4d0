"""Compares netlink messages with their bytes, by linux/netlink.h, rtnetlink.h and nf_tables.h."""

import struct
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import pytest

from worker.network.loadbalancer import nft_maps
from worker.network.netlink import codec, conntrack, nft, routing_rules, rtnl
from worker.network.netlink.codec import Message, Value, encode_attribute


def test_netlink_attributes_are_padded_and_nested_attributes_marked() -> None:
    assert codec.encode_attribute(3, b"abc") == bytes.fromhex(
        "0700 0300 616263 00".replace(" ", "")
    )
    inner = bytes.fromhex("0500010001000000")
    assert codec.encode_attribute(2, {1: b"\1"}) == struct.pack("=HH", 12, 0x8002) + inner


def test_a_netlink_message_is_the_same_after_encoding_and_decoding() -> None:
    message = Message(16, 5, b"12345")
    data = codec.encode(message, 7) + codec.encode(Message(20, 1, b""), 8)
    assert len(data) % 4 == 0
    assert list(codec.decode(data)) == [message._replace(sequence=7), Message(20, 1, b"", 8)]


def test_an_incomplete_netlink_message_is_refused() -> None:
    data = codec.encode(Message(16, 5, b"12345678"), 7)
    with pytest.raises(ValueError, match="netlink message"):
        list(codec.decode(data[:20]))


def test_a_netlink_error_includes_the_kernels_error_message() -> None:
    body = struct.pack("=i", -22) + struct.pack("=IHHII", 40, 16, 5, 9, 0)
    body += codec.encode_attribute(1, b"no such thing\0")
    flags = codec.NLM_F_CAPPED | codec.NLM_F_ACK_TLVS
    found = codec.parse_ack(Message(codec.NLMSG_ERROR, flags, body, 9))
    assert found == codec.Ack(9, 22, "no such thing")


def test_the_request_to_add_an_address_equals_that_of_the_ip_command() -> None:
    """The command is `ip address replace 10.192.4.1/22 broadcast + dev 5`."""
    found = rtnl.add_address(5, IPv4Interface("10.192.4.1/22"))
    assert found.kind == 20
    assert found.body == bytes.fromhex(
        "02160000 05000000"  # family, length, flags, scope, link
        "08000200 0ac00401"  # local
        "08000100 0ac00401"  # address
        "08000400 0ac007ff"  # broadcast
    )


def test_the_request_to_add_a_neighbour_equals_that_of_bridge_fdb() -> None:
    """The command is `bridge fdb replace MAC dev 11 self master static dst 10.77.0.2`."""
    found = rtnl.vxlan_fdb_entry(11, "02:42:0a:00:01:05", "10.77.0.2", bridged=True)
    assert found.kind == 28
    assert found.body == bytes.fromhex(
        "07000000 0b000000 4200 06 00"  # AF_BRIDGE, link, NOARP|REACHABLE, self|master
        "0a000200 02420a000105 0000"
        "08000100 0a4d0002"
    )


def test_a_route_to_a_gateway_outside_the_subnet_is_onlink() -> None:
    found = rtnl.route_message(
        IPv4Network("10.192.8.0/22"), 4, IPv4Address("10.192.8.1"), table=20002
    )
    assert found.body[:12] == bytes.fromhex("02160000 fc020001 04000000")
    attributes = codec.parse_attributes(found.body, 12)
    assert attributes[15] == struct.pack("=I", 20002)
    assert attributes[5] == IPv4Address("10.192.8.1").packed


def test_names_in_netlink_messages_need_not_be_utf8() -> None:
    """A container can give such names to the links in its network namespace."""
    link = Message(rtnl.NEWLINK, 0, bytes(16) + codec.encode_attributes({3: b"caf\xe9\0"}))
    assert rtnl.parse_link(link).name == "caf\ufffd"
    rule = Message(rtnl.NEWRULE, 0, bytes(12) + codec.encode_attributes({3: b"caf\xe9\0"}))
    assert routing_rules.parse_rule(rule).incoming == "caf\ufffd"


@pytest.mark.parametrize("text", ["", "02:42", "zz:42:0a:00:01:05", "02:42:0a:00:01:05:06"])
def test_invalid_mac_addresses_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"MAC|hex"):
        rtnl.mac_bytes(text)


def test_many_map_elements_are_split_into_several_netlink_messages() -> None:
    elements = [nft.Element(struct.pack("=I", i), b"data") for i in range(1000)]
    messages = nft.add_elements("t", "m", elements)
    assert len(messages) == 3
    assert all(len(message.body) < 1 << 16 for message in messages)


def test_a_map_with_a_key_of_several_fields_has_the_flag_for_it() -> None:
    """Without NFT_SET_CONCAT and the lengths of the fields, the kernel refuses the map."""
    found = nft.add_map("t", "m", [(nft.PROTOCOL, 1), (nft.SERVICE, 2)], [(nft.MARK, 4)])
    attributes = codec.parse_attributes(found.body, 4)
    assert attributes[3] == codec.be32(0x88)
    assert attributes[4] == codec.be32(12 << 6 | 13)
    assert attributes[5] == codec.be32(8)
    assert 9 in attributes


def test_connections_to_remove_are_selected_by_their_backend() -> None:
    udp = codec.parse_attributes(conntrack.build_delete_message("10.0.1.5", conntrack.UDP).body, 4)
    every = codec.parse_attributes(conntrack.build_delete_message("10.0.1.5").body, 4)
    assert IPv4Address("10.0.1.5").packed in udp[2]
    assert codec.parse_attributes(udp[25])[2] == struct.pack("=I", 0b1001)
    assert codec.parse_attributes(every[25])[2] == struct.pack("=I", 0b0001)


@pytest.mark.parametrize("key", [b"1234", b"123456", b"12345678", b"123456789012"])
@pytest.mark.parametrize("data", [b"abcd", b"abcdef", b"abcdefgh", None])
def test_the_fast_encoder_of_map_elements_gives_the_bytes_of_the_codec(
    key: bytes, data: bytes | None
) -> None:
    slow: dict[int, Value] = {1: {1: key}}
    if data is not None:
        slow[2] = {1: data}
    (message,) = nft.add_elements("t", "m", [nft.Element(key, data)])
    assert message.body.endswith(encode_attribute(3 | 0x8000, encode_attribute(1, slow)))


def test_map_elements_of_load_balancing_groups_contain_no_verdicts() -> None:
    """With verdicts, the kernel would check the whole map for loops after each change."""
    edits = nft_maps.plan_backend_edits(nft_maps.address_key("10.0.0.2"), None, {b"1234", b"5678"})[
        1
    ]
    edits += nft_maps.plan_backend_edits(nft_maps.address_key("10.0.0.3"), None, ())[1]
    for message in nft_maps.edits_to_messages("t", edits):
        assert b"n2\0" not in message.body
        assert b"rej\0" not in message.body
