"""Tests `worker.network.netlink`."""
