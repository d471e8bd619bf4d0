"""Files that survive a power loss, and facts about disks and mounts.

Start with `atomic_files.py` for atomic replacement, then `state_files.py`: a stored file has a
checksum and a copy.
"""
