"""Bridges on this node: the default one, and those that users create.

Start with `node_bridge.py`. Tasks also use it for traffic that leaves the cluster.
"""
