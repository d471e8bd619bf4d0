"""Writes and loads eBPF programs without a compiler.

Start with `assembler.py`. Programs balance virtual IPs, and restrict devices with cgroup v2.
"""
