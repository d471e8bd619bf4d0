"""Sends the same traffic through a route and straight to its task, and compares what arrives."""
