"""Runs HAProxy for routes. Requests never pass through the daemon.

Start with `node_proxy.py`. `haproxy_state.py` calculates HAProxy's state and the commands that lead
to it, `haproxy_config.py` writes that state as files, and `haproxy_container.py` confines the
program. `file_requests.py` has the rules for routes with several releases. A *backend* is HAProxy's
name for the tasks of one route; a *server* is one of these tasks.

The agent calls `proxy_hook.py` for the task of the proxy, and `proxy_gate.py` for routed tasks.
"""
