"""Measures one leader with thousands of simulated nodes.

Start with `__main__.py`. Churn is the steady failure and replacement of tasks and nodes.
"""
