"""Installs Shoal on machines through the user's `ssh`: `node add` and `node upgrade`.

Start at `provisioner.py` or `upgrader.py`, which have the steps in their order. A *login* is the
connection to a machine. Its *survey* is what was found there before anything changed;
`join_blockers.py`, `advertise_addr.py` and `upgrade_plan.py` decide from surveys.
"""
