"""The leader's side of the connections to agents.

Start with `dispatcher.py`. In its session, an agent gets assignments and the endpoint table, and
sends heartbeats and statuses. `liveness/` decides when a node is marked down.
"""
