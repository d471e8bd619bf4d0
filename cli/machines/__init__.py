"""Installs Shoal on machines and joins them to a cluster through the user's `ssh`: `node add`.

Start at `provisioner.py`, which has the steps in their order. A *login* is the connection to a
machine. Its *survey* is what was found there before anything changed; `join_blockers.py` and
`advertise_addr.py` decide from surveys.
"""
