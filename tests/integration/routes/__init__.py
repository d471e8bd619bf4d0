"""Sends requests through the real proxy."""
