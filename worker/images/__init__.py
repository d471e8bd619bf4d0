"""The images of one node.

Start with `image_service.py`, which the engine and the API call. It combines `store` (on disk),
`catalog.py` (names), `registry` and `load_and_save.py` (transfers), and `tar` (layer format).
"""
