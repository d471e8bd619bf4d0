"""Checks the options of a container's endpoint on a network (`driver-opt`)."""

import re
from collections.abc import Mapping

from common.errors import Invalid, NotSupported

# Option with kernel settings: NAME=VALUE,…, where IFNAME stands for the interface's name
ENDPOINT_SYSCTLS = "com.docker.network.endpoint.sysctls"
# Docker's CLI sends the options of --network in lower case.
_SYSCTL = re.compile(r"^net\.(ipv4|ipv6)\.(conf|neigh)\.(IFNAME|ifname)\.[a-z0-9_]+=[^,/]{1,64}\Z")


def check(network: str, options: Mapping[str, str]) -> None:
    """Raise NotSupported for an unknown option, and Invalid for a wrong kernel setting."""
    for name in options:
        if name != ENDPOINT_SYSCTLS:
            raise NotSupported(f"network {network}: DriverOpts {name!r} is not supported")
    for setting in options.get(ENDPOINT_SYSCTLS, "").split(","):
        if setting and not _SYSCTL.match(setting):
            raise Invalid(
                f"{ENDPOINT_SYSCTLS} {setting[:80]!r} is not like net.ipv4.conf.IFNAME.NAME=VALUE"
            )
