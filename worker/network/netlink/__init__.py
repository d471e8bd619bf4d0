"""Netlink, the kernel's interface for links, routes, nftables, conntrack and WireGuard.

Start with `connection.py` and `codec.py`. The other modules build and parse messages.
docs/design.md says why the daemon does not use pyroute2.
"""
