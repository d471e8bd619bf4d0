"""Balances TCP connections to virtual IPs at connect(), so packets need no address translation.

With nftables alone, each packet to a virtual IP has its address translated, and so has each answer.
If the backend is chosen once, when the socket connects, that work is not needed.

eBPF programs choose. nftables rules in the sandboxes balance the connections that the programs do
not handle. One set of eBPF maps serves all sandboxes of the node. The programs stay attached only
while the daemon's descriptors are open, so they disappear with the daemon, even if it is killed.
Existing connections continue, because they lead directly to a backend.
"""

import errno
import logging
import os
import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from common.disk.mount_table import read_mounts
from worker.ebpf import bpf_syscall
from worker.ebpf.bpf_syscall import HashMap
from worker.network.drift import Drift, KernelFact, diff_state
from worker.network.loadbalancer import ebpf_connect_hook
from worker.network.loadbalancer.nft_maps import BackendGroups, MapEdit

log = logging.getLogger(__name__)

_HOOKS = {  # Numbers of the hooks in linux/bpf.h, such as BPF_CGROUP_INET4_CONNECT.
    10: (ebpf_connect_hook.assemble_connect_hook, False),
    11: (ebpf_connect_hook.assemble_connect_hook, True),
    29: (ebpf_connect_hook.assemble_getpeername_hook, False),
    30: (ebpf_connect_hook.assemble_getpeername_hook, True),
}
_MOUNTS = Path("/proc/self/mountinfo")
_MAPPED = bytes(10) + b"\xff\xff"  # prefix of IPv4 addresses in IPv6 form
_LEAST_ROOM = 4096  # minimum size of a map in elements; each takes 16 bytes, even if it is unused

# the cookie of a sandbox's namespace, and the VNI of a network that the sandbox is on
Reach = tuple[int, int]


class DesiredMapContents(NamedTuple):
    """The complete content that the eBPF maps should have."""

    groups: Mapping[int, BackendGroups]  # VNI of a network -> its load balancing groups
    reach: Collection[Reach]

    def desired_state(self) -> set[KernelFact]:
        return {_reach(*pair) for pair in self.reach} | {
            _group(vni, _address(vip), map(_address, backends))
            for vni, groups in self.groups.items()
            for vip, backends in groups.members.items()
            if backends
        }


def _reach(cookie: int, vni: int) -> KernelFact:
    return "reach", cookie, vni


def _group(vni: int, vip: bytes, backends: Iterable[bytes]) -> KernelFact:
    return "group", vni, vip, *sorted(backends)


class BalancerMaps:
    """The eBPF maps that `ebpf_connect_hook.py` describes.

    Methods that change them raise OSError.
    """

    def __init__(self, state: DesiredMapContents) -> None:
        """Create the maps with the content `state`, and with room for at least twice as much."""
        every = [one for groups in state.groups.values() for one in groups.members.values()]
        self._all: list[HashMap] = []
        try:
            self.vips = self._make(16, 8, len(every))
            self.backends = self._make(20, 16, sum(map(len, every)))
            self.reach = self._make(16, 4, len(state.reach))
            for vni, groups in state.groups.items():
                self.update_backends(vni, groups.initial_edits())
            self.add_sandboxes(state.reach)
        except BaseException:
            self.close()
            raise

    def _make(self, key: int, value: int, count: int) -> HashMap:
        self._all.append(HashMap(key, value, max(_LEAST_ROOM, 2 * count)))
        return self._all[-1]

    def close(self) -> None:
        for one in self._all:
            one.close()

    def update_backends(self, vni: int, edits: Sequence[MapEdit]) -> None:
        """Change a network's load balancing groups.

        The order of the steps ensures that each new connection gets an old or a new backend of its
        group.
        """
        backends: dict[bytes, bytes | None] = {}
        vips: dict[bytes, bytes | None] = {}
        for name, key, _, add in edits:
            if name == "be":
                place = _address(key[:-4]) + key[-4:]  # the VIP and the backend's index
                backends[place] = _address(add) if isinstance(add, bytes) else None
            elif name == "vips":
                vips[_address(key)] = struct.pack("=II", vni, add) if add else None
        self.backends.update({key: value for key, value in backends.items() if value})
        self.vips.update({key: value for key, value in vips.items() if value})
        self.vips.delete([key for key, value in vips.items() if not value])
        self.backends.delete([key for key, value in backends.items() if not value])

    def add_sandboxes(self, reach: Iterable[Reach]) -> None:
        self.reach.update({struct.pack("=QQ", *pair): struct.pack("=I", 1) for pair in reach})

    def remove_sandboxes(self, reach: Iterable[Reach]) -> None:
        for pair in reach:
            with suppress(FileNotFoundError):
                self.reach.delete({struct.pack("=QQ", *pair)})

    def actual_state(self) -> set[KernelFact]:
        found = {_reach(*struct.unpack("=QQ", key)) for key in self.reach.items()}
        backends = self.backends.items()
        for vip, value in self.vips.items().items():
            vni, count = struct.unpack("=II", value)
            places = (vip + struct.pack("=I", index) for index in range(count))
            found.add(_group(vni, vip, [backends.pop(place, b"") for place in places]))
        return found | {("backend of no group", place) for place in backends}


def _address(key: bytes) -> bytes:
    """Return an address in the form that the eBPF programs use: 16 bytes, also for IPv4."""
    return key if len(key) == 16 else _MAPPED + key


class CgroupHooks:
    """The eBPF programs, attached to the root of the cgroup v2 hierarchy.

    All processes are in this hierarchy, even on machines that use cgroup v1 for other purposes. The
    methods raise OSError.
    """

    def __init__(self) -> None:
        self._open = [bpf_syscall.create_socket_storage(5)]
        self._links: dict[int, int] = {}
        try:
            self._open.append(os.open(_root_cgroup(), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        except OSError:
            self.close()
            raise

    def use_maps(self, maps: BalancerMaps) -> None:
        """Make the eBPF programs use these maps."""
        peers, root = self._open
        names = {"vips": maps.vips, "backends": maps.backends, "reach": maps.reach}
        descriptors = {name: one.descriptor for name, one in names.items()} | {"peers": peers}
        for hook, (make, ipv6) in _HOOKS.items():
            program = bpf_syscall.load_program(
                bpf_syscall.CGROUP_SOCK_ADDR, make(descriptors, ipv6=ipv6), hook
            )
            try:
                if hook in self._links:
                    bpf_syscall.replace_link_program(self._links[hook], program)
                else:
                    self._links[hook] = bpf_syscall.create_cgroup_link(program, root, hook)
            finally:
                os.close(program)

    def close(self) -> None:
        for descriptor in (*self._links.values(), *self._open):
            os.close(descriptor)


def _root_cgroup() -> bytes:
    for mount in read_mounts(_MOUNTS):
        if mount.root == "/" and mount.kind == "cgroup2":
            return os.fsencode(mount.point)
    raise OSError(errno.ENOENT, "no hierarchy of cgroup v2 is mounted")


class EbpfBalancer:
    """The eBPF load balancer. `everything` returns the content that its maps should have.

    Only `find_drift` can raise an error (OSError). If eBPF does not work, nftables balances all
    connections.
    """

    def __init__(self, everything: Callable[[], DesiredMapContents]) -> None:
        self._everything = everything
        self._hooks: CgroupHooks | None = None
        self._maps: BalancerMaps | None = None

    @property
    def is_enabled(self) -> bool:
        return self._maps is not None

    def load_programs(self) -> None:
        """Load the eBPF programs, and new maps in place of the old ones.

        If the kernel refuses, remove all of them, so that nftables balances all connections.
        """
        try:
            self._load()
        except OSError as error:
            reason = error.strerror or error
            log.info(
                "connections to virtual IPs are balanced by nftables alone, which is slower: %s",
                reason,
            )
            self.close()

    def _load(self) -> None:
        if self._hooks is None:
            self._hooks = CgroupHooks()
        maps = BalancerMaps(self._everything())
        try:
            self._hooks.use_maps(maps)
        except OSError:
            maps.close()
            raise
        old, self._maps = self._maps, maps
        if old is not None:
            old.close()

    def update_backends(self, vni: int, edits: Sequence[MapEdit]) -> None:
        """Apply changes of a network's load balancing groups.

        Afterwards, no new connection gets a removed backend.
        """
        self._change(lambda maps: maps.update_backends(vni, edits))

    def add_sandboxes(self, reach: Collection[Reach]) -> None:
        """Start to balance connections from sandboxes to the VIPs of their networks.

        Each item of `reach` is a sandbox's namespace, and a network that the sandbox is on.
        """
        before = self._maps
        self._change(lambda maps: maps.add_sandboxes(reach))
        if self._maps is not None and self._maps is not before:
            # `everything` does not have a new sandbox yet, so add it to the new maps, too.
            try:
                self._maps.add_sandboxes(reach)
            except OSError:
                self.close()

    def remove_sandboxes(self, reach: Iterable[Reach]) -> None:
        """Undo `add_sandboxes` for the sandboxes and networks in `reach`. Safe to repeat."""
        self._change(lambda maps: maps.remove_sandboxes(reach))

    def _change(self, change: Callable[[BalancerMaps], None]) -> None:
        if self._maps is None:
            return
        try:
            change(self._maps)
        except OSError:  # usually because an eBPF map is full; new maps have more room
            self.load_programs()

    def find_drift(self, wanted: DesiredMapContents) -> list[Drift]:
        """Return the differences between the maps and the content `wanted`."""
        if self._maps is None:
            return []
        return diff_state("sockets", "", wanted.desired_state(), self._maps.actual_state())

    def close(self) -> None:
        """Remove the eBPF programs and their maps."""
        maps, self._maps = self._maps, None
        hooks, self._hooks = self._hooks, None
        for one in (hooks, maps):
            if one is not None:
                one.close()
