"""Measures throughput and latency of overlays, virtual IPs and published ports.

Start with `__main__.py`. A path is one way from a client to a server; the testbed is the set of
namespaces in which it is measured.
"""
