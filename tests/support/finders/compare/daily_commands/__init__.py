"""Compares sequences of up, down, stop, start and restart, mixed with edits, with Compose."""
