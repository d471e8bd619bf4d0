"""Pulls and pushes images, and shares layers between nodes.

Start with `pull.py`. A blob is content that its digest names; it is verified whatever its source. A
repository is one image name at one registry.
"""
