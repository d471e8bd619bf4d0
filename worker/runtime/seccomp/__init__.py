"""Compiles seccomp profiles, which restrict system calls, into BPF programs.

Start with `profile.py`. `default.py` is the profile of containers that name none.
"""
