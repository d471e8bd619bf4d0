"""The embedded DNS server, which resolves the names of services and containers.

Start with `resolver.py`. Other names are forwarded to upstream servers; a budget limits what one
container may cost.
"""
