"""The file of `shoal swarm backup`, and the key that encrypts it.

Start with `backup_file.py`, which describes the format. Every later release must read it.
"""
