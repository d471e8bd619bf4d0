"""The addresses that a node is asked to use, and what it does when they change.

Start with `address_selection.py`. Other nodes connect to the advertised address, overlay traffic
uses the data path address, and the daemon binds the listen address.
"""
