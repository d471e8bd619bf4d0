"""Backs up the volumes and the cluster to a restic repository. `worker/backups` runs restic.

Start with `runner.py`. `coverage.py` says what is backed up, `schedule.py` when, and `retention.py`
for how long. `restore/` brings volumes back, `recovery/` a whole cluster, and `jobs/` makes backups
with jobs of the user.
"""
