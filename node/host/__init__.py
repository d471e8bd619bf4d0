"""This machine: its addresses, clock, disks and limits, and systemd.

Start with `machine_watch.py`. These facts change while the daemon runs, so other parts subscribe to
them.
"""
