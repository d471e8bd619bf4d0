"""The API's requests for the cluster: swarm, nodes, services, tasks, secrets and stacks.

Start with `services.py`. Any manager takes a request; `leader_routing.py` forwards writes to the
leader.
"""
