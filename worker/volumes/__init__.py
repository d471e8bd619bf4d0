"""Volumes on this node: local ones, those of plugins, and cluster volumes.

Start with `volume_service.py`. A holder is a user of a volume; it stays mounted while it has one.
"""
