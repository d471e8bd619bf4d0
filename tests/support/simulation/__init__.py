"""Runs managers and agents in virtual time."""
