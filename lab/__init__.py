"""Clusters on one computer, for tests, benchmarks and the demo: `python -m lab`.

Start with `cluster.py`. A machine is a set of namespaces with a daemon, and the switch connects
machines. The packages `vm` and `vms` use virtual machines instead.
"""
