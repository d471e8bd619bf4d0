"""Validates requests, and commits them to the store. It knows nothing of HTTP.

Start with `services.py`. A request is one transaction: it is stored whole, or refused.
"""
