"""Routes: host names under which the proxy on ports 80 and 443 of each node reaches services.

Start with `listing.py`. `common/model/route_label.py` parses the labels, `route_table.py` keeps
what the dispatcher sends to nodes, and `worker/proxy` runs HAProxy there. A *route* is a host name
with a path. The *proxy* is the global service that the first route adds.
"""
