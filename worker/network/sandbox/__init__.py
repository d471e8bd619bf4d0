"""Sandboxes: the network namespaces of containers, with their interfaces, routes and rules.

Start with `sandboxes.py`, then `sandbox.py`. `isolation.py` keeps networks apart.
"""
