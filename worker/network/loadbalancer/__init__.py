"""Spreads connections to a virtual IP over the tasks of its service.

Start with `nft_maps.py`, which does it with nftables. `ebpf_balancer.py` chooses the task already
in `connect`, with eBPF.
"""
