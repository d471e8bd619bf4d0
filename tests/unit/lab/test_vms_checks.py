"""Tests the firewall of `make vms`, and how its checks read Shoal's answers."""

import re

import pytest

from cli.commands.monitoring.top import ClusterState, render_view
from common.model.alert import Consumer, Shortage, ShortageKind
from lab.namespaces import LabError
from lab.vms.closed_ports import names_port
from lab.vms.firewall import GUIDE, enable_commands, parse_rules
from lab.vms.swap import memory_in_top, size_in_why
from manager.history.shortage_texts import MIB, grower_text


def test_the_guide_opens_the_ports_of_its_table_with_both_firewalls():
    page = GUIDE.read_text()
    between_nodes = re.findall(r"^\| (\d+/\w+) \| (?!only with)", page, re.MULTILINE)
    firewalld = re.findall(r"port=(\d+) protocol=(\w+) accept", page)
    ports = [rule.port for rule in parse_rules(page)]
    assert ports == between_nodes == ["/".join(port) for port in firewalld]


def test_a_machine_admits_ssh_and_each_peer_by_the_rules_of_the_page():
    rules = parse_rules("Text.\n\n    # ufw allow from 203.0.113.12 to any port 7 proto udp\n")
    assert enable_commands(rules, ["192.0.2.1", "192.0.2.2"]) == [
        "ufw allow 22/tcp",
        "ufw allow from 192.0.2.1 to any port 7 proto udp",
        "ufw allow from 192.0.2.2 to any port 7 proto udp",
        "ufw --force enable",
    ]


@pytest.mark.parametrize("page", ["Use ufw.", "    # ufw allow 7/udp"])
def test_no_rule_of_the_page_is_left_out_silently(page):
    with pytest.raises(LabError):
        parse_rules(page)


def problem(text, *reasons, severity="error"):
    return {"Severity": severity, "Text": text, "Reasons": reasons, "Remedy": ""}


@pytest.mark.parametrize(
    ("problems", "is_named"),
    [
        ([problem("4790/udp is blocked", "between m1 and m3")], True),
        ([problem("4789/udp is blocked", "between m1 and m3")], False),
        ([problem("4790/udp is blocked", "between m1 and m2")], False),
        ([problem("4790/udp is blocked"), problem("m1 and m3 are down")], False),
        ([problem("4790/udp is blocked", "between m1 and m3", severity="warning")], False),
    ],
)
def test_one_error_has_to_name_the_port_and_both_nodes(problems, is_named):
    assert names_port(problems, "4790/udp", ("m1", "m3")) is is_named


@pytest.mark.parametrize(("swapped", "shown"), [(0, 30), (70, 100)])
def test_the_memory_of_a_service_is_read_from_top(swapped, shown):
    template = {"ContainerSpec": {"Image": "greedy:1"}}
    spec = {"Name": "greedy", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 1}}}
    status = {"State": "running", "Timestamp": "2026-01-01T00:00:00Z"}
    task = {"ID": "t", "ServiceID": "s", "Slot": 1, "Status": status}
    usage = {"t": {"CPUs": 0.5, "MemoryBytes": 30 * MIB, "SwapBytes": swapped * MIB}}
    state = ClusterState([], [{"ID": "s", "Spec": spec}], [task], usage, {})
    output = "\n".join(render_view(state, "name"))
    assert (memory_in_top(output, "greedy"), memory_in_top(output, "web")) == (shown, 0)


def test_the_size_of_a_leak_is_read_from_wrapped_lines():
    grower = Consumer(name="greedy", before=MIB, now=1500 * MIB)
    text = grower_text(Shortage(kind=ShortageKind.NODE_MEMORY, at=None, grower=grower))
    wrapped = text.replace(" to ", "\n    to ")
    assert (size_in_why(wrapped, "greedy"), size_in_why(wrapped, "web")) == (1500, 0)
