"""Finds what is wrong in a cluster, for `shoal why` and the console.

Start with `problems.py`. A problem has reasons and a remedy. Remedies are derived from the
cluster's state, and never cost data without saying so.
"""
