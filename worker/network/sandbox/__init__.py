"""Sandboxes: the network namespaces of containers, with their interfaces, routes and rules.

Start with `sandbox_manager.py`, then `sandbox.py`. `isolation_rules.py` keeps networks apart.
"""
