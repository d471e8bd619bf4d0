"""What a container's first process does before it executes the user's program.

Start with `container_init.py`: it sets up mounts, then the process, then executes the program.
"""
