"""Brings a restored cluster's volumes and services back on new machines.

Start with `cluster_recovery.py`, which lists the steps.
"""
