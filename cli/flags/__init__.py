"""Defines flags as the docker command has them, and turns their values into fields of the API.

Start with `flag_types.py` for single values, and `container_create.py` for a whole request.
"""
