"""A container as the engine knows it, and its files in the state directory.

Start with `container.py`. The record is the stored part of a container. `protocols.py` says what
the engine needs from images, networks and volumes.
"""
