"""A container's root file system: its changes, and tar archives of its files.

Start with `rootfs.py`. A container controls its symbolic links, so each path is resolved inside its
root.
"""
