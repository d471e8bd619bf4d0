"""Turns the API's settings of a container into an OCI runtime configuration.

Start with `container_settings.py`, which validates them, then `oci_spec.py`.
"""
