"""The API's requests for the cluster: swarm, nodes, services, tasks, secrets and stacks.

Start with `services.py`. Any manager takes a request; `on_leader.py` forwards writes to the leader.
"""
