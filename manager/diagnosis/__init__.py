"""Finds what is wrong in a cluster, for `shoal why`, alerts and the console.

Start with `checks.py`. A check takes a `ClusterSnapshot`, and yields `Problem`s. The modules named
*_problems have the checks; those named *_advice work out reasons and remedies for them. Remedies
are derived from the cluster's state, and never cost data without saying so.
"""
