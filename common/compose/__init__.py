"""Turns compose files into the services, networks, secrets and configs of a stack.

Start with `project.py`, which reads and merges the files, then `stack_spec.py`. A section is one
mapping of a file with its place, so that each problem can name its line.
"""
