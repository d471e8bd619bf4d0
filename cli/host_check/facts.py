"""Facts about a machine for `shoal check`, as plain data. `read_host_facts` collects them."""

from collections.abc import Mapping
from typing import NamedTuple

# Kernel modules that Shoal uses -> the option that builds the module into a kernel.
MODULES = {
    "overlay": "CONFIG_OVERLAY_FS",
    "bridge": "CONFIG_BRIDGE",
    "veth": "CONFIG_VETH",
    "vxlan": "CONFIG_VXLAN",
    "nf_tables": "CONFIG_NF_TABLES",
    "nf_conntrack": "CONFIG_NF_CONNTRACK",
    "nf_nat": "CONFIG_NF_NAT",
    "nft_fib_ipv4": "CONFIG_NFT_FIB_IPV4",
    "macvlan": "CONFIG_MACVLAN",
    "wireguard": "CONFIG_WIREGUARD",
}


class DaemonSettings(NamedTuple):
    """The settings in the daemon's configuration that the checks use."""

    listen_port: int = 2377
    data_path_port: int = 4789
    state_dir: str = "/var/lib/shoal"
    file: str = ""  # the configuration file; "" if there is none
    cgroup_root: str = "/sys/fs/cgroup"


class KernelFacts(NamedTuple):
    """Facts about the kernel.

    The values of `modules` are "ready", "loadable", "missing" and "unknown".
    """

    release: str
    problem: str  # why Shoal cannot run on this architecture; "" if it can
    namespaces: frozenset[str]  # the kinds of namespaces, as named in /proc/self/ns
    modules: dict[str, str]
    sysctls: dict[str, str]  # existing kernel parameters by name
    # On a Raspberry Pi, the file that sets the kernel's command line; elsewhere ""
    arguments: str = ""
    lacks_netdev: bool = False  # whether it is known to be built without CONFIG_NF_TABLES_NETDEV


class CgroupFacts(NamedTuple):
    """Facts about cgroups. `version` is 0 if no cgroups are mounted."""

    version: int
    controllers: frozenset[str]


class ForwardDropChain(NamedTuple):
    """A chain of nftables that drops forwarded packets unless a rule accepts them."""

    family: str
    table: str
    name: str
    rules: str = ""  # the chain as `nft` lists it


class FirewallFacts(NamedTuple):
    """Facts about firewalls.

    `firewalld` and `ufw` are the rules of these programs as text. A value is None if the program
    does not run, and "" if only root may read the rules.
    """

    firewalld: str | None = None
    ufw: str | None = None
    drops: tuple[ForwardDropChain, ...] = ()
    # A configuration file that deletes the firewall rules of all programs when it is loaded.
    flushed_by: str = ""
    complete: bool = True  # whether `drops` could be read
    listing: str = ""  # the output of `firewall_chains.SCRIPT`


class UsedPort(NamedTuple):
    """A port that is in use.

    `program` is "" if the kernel itself uses the port, and None if only root can see the program.
    """

    number: int
    protocol: str
    program: str | None


class DiskFacts(NamedTuple):
    """The file system of the daemon's data.

    `place` is the state directory, or its nearest existing parent directory.
    """

    place: str
    filesystem: str
    free: int  # bytes
    free_files: int  # number of files that can still be created; -1: no limit
    types: bool  # whether directories store the types of their entries (d_type)
    nearly_full: bool = False
    # Kind of files in the state directory -> its size in bytes, if the disk is nearly full.
    sizes: Mapping[str, int] = {}


class HostFacts(NamedTuple):
    """All facts that the rules use."""

    system: frozenset[str]  # names of the distribution: ID and ID_LIKE in /etc/os-release
    settings: DaemonSettings
    kernel: KernelFacts
    cgroups: CgroupFacts
    firewall: FirewallFacts
    ports: tuple[UsedPort, ...]
    synchronized: bool | None  # whether the clock is synchronized; None if the kernel does not know
    disk: DiskFacts
    shoal_runs: bool
    haproxy: str  # version of the program for routes; "" if there is none
    has_restic: bool
    has_iptables: bool = True
    obstacle: str | None = ""  # why root cannot start containers; None: another user cannot try
