"""Runs the tasks that the leader assigns to this node, and reports their statuses.

Start with `agent.py`, then `task_manager.py`, which takes one task through its states. The executor
turns a task into a container. Tasks keep running without a session.
"""
