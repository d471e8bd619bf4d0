"""Builds images from Dockerfiles.

Start with `build.py`. The context is the files that a build may copy; a stage begins with FROM; a
step is one instruction, whose result the cache may have.
"""
