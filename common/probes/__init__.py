"""Probes that the leader and the nodes both send to the applications."""
