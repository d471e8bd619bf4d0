"""Restores volumes, from the repository or with a job of the user.

Start with `coordinator.py`. `manager/volume_operations` stops the services, and swaps the files.
"""
