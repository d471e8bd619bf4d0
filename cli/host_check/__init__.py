"""`shoal check`: whether a machine can run Shoal, and the commands that make it so.

`read_facts.py` reads the machine into the facts of `facts.py`. Start with `rules.py`, which judges
them without I/O.
"""
