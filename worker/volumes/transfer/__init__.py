"""Sends the files of a volume to another node, with all their metadata.

Start with `stream_format.py`, the format of the stream. The receiver checks each item before it
writes it.
"""
