"""Simulates agents with their dispatcher."""
