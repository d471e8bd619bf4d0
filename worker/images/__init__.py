"""The images of one node.

Start with `image_service.py`, which the engine and the API call. It combines `store` (on disk),
`registry` (transfers) and `tar` (the format of layers).
"""
