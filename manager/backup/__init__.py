"""Backs up the cluster's store, and restores a cluster from a backup.

Start with `live.py` and `restore.py`. Files in volumes are the subject of `manager.volume_backups`.
"""
