"""Runs the tasks that the leader assigns to this node, and reports their statuses.

Start with `agent.py`, then `task_manager.py`, which takes one task through its states. The executor
turns a task into a container. Tasks keep running without a session. The proxy and the files of
projects are plugged in through `task_hook.py` and `route_gate.py`, and the checks of published
ports through `Agent.add_handler`.
"""
