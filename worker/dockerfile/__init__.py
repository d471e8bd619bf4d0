"""Parses Dockerfiles, and gives their instructions their meaning. It does no I/O.

Start with `parser.py`, then `instructions.py`. `shell_lexer.py` expands variables as Docker does.
"""
