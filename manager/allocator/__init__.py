"""Gives out subnets, addresses, virtual IPs, VNIs and published ports.

Start with `allocator.py`, a control loop that takes tasks from NEW to PENDING. Allocations are
stored in the objects themselves, and a new leader rebuilds its pools from them.
"""
