"""Keeps sysctls of this machine at the values that Shoal's networks need.

Other programs change these sysctls: udev applies the files in sysctl.d to each new network
interface (link), and `sysctl --system` applies the files to all links. On RHEL, they set
`rp_filter` to 1.
"""

from worker.network import netns
from worker.network.drift import KernelFact

FORWARDING = {4: "net/ipv4/ip_forward", 6: "net/ipv6/conf/all/forwarding"}  # by IP version


class HostSysctls:
    """The sysctls that Shoal needs. Use it only on the thread of `NetnsThread`.

    Sysctls are written with slashes, because names of links may contain dots.
    """

    def __init__(self) -> None:
        self._kept: dict[str, str] = {}
        # IP versions (4, 6) for which Shoal has switched on forwarding since `DataPlane` last
        # emptied this set. The machine then forwards packets between all of its networks, unless
        # its firewall refuses that.
        self.began_forwarding: set[int] = set()

    def enforce(self, name: str, value: str) -> None:
        """Set the sysctl `name`, and check its value from now on.

        The value is not checked if the kernel lacks the sysctl or refuses the change, because a
        wrong value could never be repaired.
        """
        self._set(name, value)
        self._kept.pop(name, None)
        if netns.read_sysctl(name) == value:
            self._kept[name] = value

    def untrack_link(self, link: str) -> None:
        """Stop checking the sysctls of the network interface `link`, which is being removed."""
        self._kept = {
            name: value for name, value in self._kept.items() if f"/conf/{link}/" not in name
        }

    def desired_state(self) -> set[KernelFact]:
        return {("sysctl", *item) for item in self._kept.items()}

    def actual_state(self) -> set[KernelFact]:
        """Return the current values of the sysctls.

        Sysctls of links that no longer exist count as correct.
        """
        return {
            ("sysctl", name, netns.read_sysctl(name) or value) for name, value in self._kept.items()
        }

    def reapply(self) -> None:
        """Set all sysctls to their wanted values again.

        They are set in the order of the calls of `enforce`, because the kernel also changes
        settings of each link when `ip_forward` is set.
        """
        for name, value in self._kept.items():
            self._set(name, value)

    def _set(self, name: str, value: str) -> None:
        before = netns.read_sysctl(name)
        if before != value:
            netns.try_write_sysctl(name, value)
            if before == "0":
                self.began_forwarding |= {ip for ip, each in FORWARDING.items() if each == name}
