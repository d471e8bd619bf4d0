"""Networks that exist on this node only: bridge, macvlan and ipvlan.

Start with `network_planner.py`. A config-only network holds settings for other networks, and has no
link.
"""
