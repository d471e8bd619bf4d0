"""The images of one node.

Start with `image_service.py`, which the engine and the API call. It combines `store` (on disk),
`catalog.py` (names), `registry` and `image_archives.py` (transfers), and `tar` (layer format).
"""
