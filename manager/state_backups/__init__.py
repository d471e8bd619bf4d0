"""Backs up the cluster's state to a file, and restores a cluster from it.

Start with `online_backup.py` and `restore.py`.
"""
