"""Backs up the volumes and the cluster to a restic repository. `worker/backups` runs restic.

Start with `runner.py`. `coverage.py` says what is backed up, `schedule.py` when, and `retention.py`
for how long. `manager/backup` writes the cluster's state as a file, and `manager/volume_backups`
runs the users' own backup jobs. `manager/restores` restores volumes from both.
"""
