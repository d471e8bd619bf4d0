"""Moves stacks and compose projects from Docker to Shoal, and back (`shoal migrate`).

Nothing is stored locally: `read.py` reads both clusters into a `state.World`, `obstacles.py` and
`steps.py` decide from it without I/O, and `driver.py` does a step and reads again. So a command
that was killed goes on when it is repeated. `node.py` takes over a machine's images and volumes.
"""
