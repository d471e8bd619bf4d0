"""Turns the relative paths that a compose file mounts into volumes and files of the stack.

A relative path belongs to the stack, and an absolute path to the node. Begin with `resolve_mounts`.
"""
