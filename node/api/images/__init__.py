"""The API's requests for images, builds and registries.

Start with `images.py`. Long requests answer with a stream of progress messages, whose last one may
be an error.
"""
