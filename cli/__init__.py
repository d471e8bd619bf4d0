"""The command `shoal`. It reaches the daemon only by HTTP, so it also runs on a laptop.

Start with `main.py`. `command_table.py` lists the commands, which are imported only when they run,
to keep the start fast.
"""
