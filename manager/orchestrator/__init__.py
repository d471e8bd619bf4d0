"""Control loops that create, restart, update and remove the tasks of services.

Start with `orchestrator.py`, then `replicated.py` and `update_steps.py`. A slot is the stable
number of a replica, and a task one attempt to run it. The scheduler chooses the nodes.
"""
