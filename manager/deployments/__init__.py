"""Deployments of stacks: their contents, their order, and their outcome.

`manager/api/deployments.py` starts them, and the loop in `deployer.py` takes them to their end.
"""
