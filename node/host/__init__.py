"""This machine: its addresses, clock, disks and limits, and systemd.

Start with `host_change_watcher.py`. These facts change while the daemon runs, so other parts
subscribe to them.
"""
