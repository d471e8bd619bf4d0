"""Images on disk: blobs, unpacked layers and tags.

Start with `content_store.py` and `layer_store.py`. A manifest lists the configuration and the
layers of an image; the index records the node's images.
"""
