"""Knows which node has which local volume, and moves volumes between nodes.

Start with `change_types.py`. An inventory is a node's list of volumes; a home is the node that has
a service's files.
"""
