"""Simulates Raft clusters and their stores."""
