"""Predicts what a change would do, for `--dry-run`.

Start with `planner.py`. It runs the real control loops on a copy of the store, and describes the
difference as a plan.
"""
