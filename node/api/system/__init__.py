"""The API's requests for the daemon as a whole: info, events, disk usage, pruning and metrics.

Start with `system.py`. `unsupported.py` refuses, with a reason, what Docker has and Shoal lacks.
"""
