"""Chooses a node for each pending task.

Start with `scheduler.py`. Filters (`filters.py`) exclude the nodes that cannot run a task;
placement (`placement.py`) ranks the others.
"""
