"""Container networks: bridges, overlays, load balancing, published ports and DNS.

Start with `model.py`, then the package `controller`. A sandbox is the network namespace of a
container, and an endpoint its connection to one network.
"""
