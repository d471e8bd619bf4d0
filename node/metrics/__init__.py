"""Metrics of the node and the cluster, in Prometheus's text format.

Start with `collector.py`. Values are computed when they are scraped.
"""
