"""Overlay networks: VXLAN between the nodes, with WireGuard for encrypted ones.

Start with `overlay.py`. A VNI is the number of a VXLAN network. Forwarding entries come from the
endpoint table, not from flooding.
"""
