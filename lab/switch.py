"""The network switch between lab machines: a bridge in a network namespace of its own.

This namespace also stands for the world outside the cluster: programs in it can reach every
machine, as a client would.
"""

import contextlib
import errno
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any, Literal, get_args

from pyroute2.netlink.exceptions import NetlinkError

from lab.namespaces import LabError, Namespaces
from lab.netlink import with_links

Direction = Literal["both", "in", "out"]
# The comment of a rule that drops packets
Fault = Literal["cut", "path cut", "lossy", "frozen"]
_BRIDGE = "lab"
_FILTER = "cuts"
_IFF_UP = 1


class Switch(Namespaces):
    """The network switch. Its ports have the names of the machines."""

    def __init__(self, directory: Path, subnet: IPv4Network) -> None:
        super().__init__("switch", directory)
        self.address = IPv4Interface(f"{subnet[-2]}/{subnet.prefixlen}")
        # Exists after the first rule was added. Until then, nft has no rules to show.
        self._has_rules = directory / "has-rules"

    def up(self) -> None:
        """Create the bridge. Safe to repeat."""
        super().up()
        if not with_links(self, self._make_bridge):
            return
        # Bridged packets must not pass through iptables, which would be slow and could drop them.
        off = [f"net.bridge.bridge-nf-call-{name}=0" for name in ("iptables", "ip6tables")]
        self.run(["sysctl", "--quiet", "--write", *off], check=False)

    def plug(self, machine: Namespaces, address: IPv4Interface) -> None:
        """Connect `machine` to the switch. On the machine, the interface is eth0 with `address`.

        If the machine is already connected, the new cable replaces the old one.
        """
        init = machine.init
        if init is None:
            raise LabError(f"{machine.name} is not up")
        port = machine.name
        far_end = {"ifname": "eth0", "address": _mac(address), "net_ns_pid": init.pid}

        def plug_in(links: Any) -> None:
            _change_if_present(links, "del", port)
            links.link("add", ifname=port, kind="veth", peer=far_end)
            [bridge] = links.link_lookup(ifname=_BRIDGE)
            links.link("set", ifname=port, master=bridge, state="up")

        with_links(self, plug_in)
        with_links(machine, lambda links: _start(links, "eth0", address))

    @contextlib.contextmanager
    def unplug(self, port: str) -> Iterator[None]:
        """Disconnect a machine's cable, if it has one, and remove the cable after this context."""
        with_links(self, lambda links: _change_if_present(links, "set", port, state="down"))
        yield
        with_links(self, lambda links: _change_if_present(links, "del", port))

    def cut(self, port: str, direction: Direction = "both") -> None:
        """Disconnect a machine's cable.

        With `in`, only packets to the machine are lost. With `out`, only packets from it are lost.
        """
        if direction == "both":
            self._set(port, "down")
            return
        self.clear(port, "cut")
        self._add_rules("cut", f'{"oifname" if direction == "in" else "iifname"} "{port}"')

    def cut_path(self, one: str, other: str) -> None:
        """Drop the packets between two machines. Both still reach all others."""
        ways = ((one, other), (other, one))
        self._add_rules("path cut", *(f'iifname "{a}" oifname "{b}"' for a, b in ways))

    def drop(self, port: str, fault: Fault, percent: int = 100) -> None:
        """Drop `percent` of a machine's packets in each direction. Its link stays up."""
        if not 1 <= percent <= 100:
            raise LabError(f"a loss of {percent} %: give 1 to 100")
        self.clear(port, fault)
        chance = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        self._add_rules(fault, f'iifname "{port}" {chance}', f'oifname "{port}" {chance}')

    def heal(self, port: str) -> None:
        """End the cuts and the packet loss of a machine. Safe to repeat."""
        self.clear(port, "cut", "path cut", "lossy")
        self._set(port, "up")

    def is_cut(self, port: str) -> bool:
        """Whether a machine has no cable, or is disconnected in at least one direction."""
        init = self.init
        if init is None:
            raise LabError(f"{self.name} is not up")
        try:  # tests call this in polling loops, and netlink with pyroute2 would be much slower
            flags = Path(f"/proc/{init.pid}/root/sys/class/net/{port}/flags").read_text()
        except OSError:
            return True
        return not int(flags, 16) & _IFF_UP or bool({"cut", "frozen"} & set(self.faults(port)))

    def faults(self, port: str) -> list[Fault]:
        """Return the reasons for which rules drop packets of a machine."""
        rules = "".join(line for line in self._rules().splitlines() if f'"{port}"' in line)
        return [fault for fault in get_args(Fault) if f'"{fault}"' in rules]

    def clear(self, port: str, *faults: Fault) -> None:
        """Delete a machine's rules for `faults`, all at the same moment."""
        chain, commands = "", []
        for line in self._rules().splitlines():
            words = line.split()
            if words[:1] == ["chain"]:
                chain = words[1]
            elif f'"{port}"' in words and any(f'"{fault}"' in line for fault in faults):
                commands.append(f"delete rule bridge {_FILTER} {chain} handle {words[-1]}")
        if commands:
            self.run(["nft", "-f", "-"], stdin="\n".join(commands).encode())

    def _rules(self) -> str:
        if not self._has_rules.exists():
            return ""
        shown = self.run(["nft", "-a", "list", "table", "bridge", _FILTER], check=False)
        return shown.stdout.decode()

    def _add_rules(self, fault: Fault, *matches: str) -> None:
        commands = [f"add table bridge {_FILTER}"]
        for hook in ("forward", "input", "output"):
            chain = f"bridge {_FILTER} {hook}"
            commands.append(f"add chain {chain} {{ type filter hook {hook} priority 0; }}")
            commands += [f'add rule {chain} {match} drop comment "{fault}"' for match in matches]
        self._has_rules.touch()
        self.run(["nft", "-f", "-"], stdin="\n".join(commands).encode())

    def _make_bridge(self, links: Any) -> bool:
        """Create the bridge. Return False if it exists already."""
        if links.link_lookup(ifname=_BRIDGE):
            return False
        off = {"br_stp_state": 0, "br_forward_delay": 0, "br_mcast_snooping": 0}
        # Without an address of its own, a bridge borrows a port's, and loses it with that machine.
        links.link("add", ifname=_BRIDGE, kind="bridge", address=_mac(self.address), **off)
        _start(links, _BRIDGE, self.address)
        return True

    def _set(self, port: str, state: Literal["up", "down"]) -> None:
        with_links(self, lambda links: links.link("set", ifname=port, state=state))


def _change_if_present(links: Any, command: str, port: str, **settings: str) -> None:
    try:
        links.link(command, ifname=port, **settings)
    except NetlinkError as error:
        # After the end of a machine, the kernel removes its link asynchronously.
        if error.code != errno.ENODEV:
            raise


def _start(links: Any, name: str, address: IPv4Interface) -> None:
    """Assign an address to the network interface `name`, and turn the interface on."""
    [index] = links.link_lookup(ifname=name)
    links.addr("add", index=index, address=str(address.ip), prefixlen=address.network.prefixlen)
    links.link("set", index=index, state="up")


def _mac(address: IPv4Interface) -> str:
    """Return a MAC address for an IP address.

    The MAC address is the same after each boot, like that of a real network card. Otherwise, other
    machines would still send packets to the old MAC address.
    """
    return ":".join(f"{byte:02x}" for byte in b"\x02\x00" + address.ip.packed)


def outside(switch: Switch, argv: Sequence[str], deadline_s: float = 60) -> bytes:
    """Run `argv` in the switch's namespace, outside all machines, and return its output."""
    return switch.run(argv, deadline_s=deadline_s).stdout
