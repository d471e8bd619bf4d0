"""Tries the published ports and fronts of this node's tasks, for deployments and for `shoal why`.

Start with `port_checker.py`, which answers the requests of `manager/verdicts/port_checks.py`.
"""
