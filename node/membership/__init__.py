"""A node's life in a cluster: init, join, changes of role, and leave.

Start with `swarm_lifecycle.py`, which handles these requests. `cluster_membership.py` runs the
agent and the manager while the node is a member.
"""
