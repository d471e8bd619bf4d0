"""Restores volumes, from the repository or with a job of the user.

Start with `front.py`. `manager/local_volumes` stops the services, and swaps the files.
"""
