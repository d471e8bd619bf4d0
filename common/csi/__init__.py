"""A client for storage plugins that follow the Container Storage Interface (CSI).

Start with `client.py`. Managers call a plugin's controller service, and workers its node service.
"""
