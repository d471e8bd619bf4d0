"""Simulates Raft clusters, and checks their safety."""
