"""Published ports, and Shoal's place in the machine's firewall.

Start with `port_publisher.py`. In the routing mesh, every node listens on a service's port; in host
mode, only the task's node does.
"""
