"""Runs the leader's control loops.

Start with `loop.py`. A control loop observes the store's events, and reconciles: in one
transaction, it moves the state toward what is desired. Loops do no I/O, so they can be simulated.
"""
