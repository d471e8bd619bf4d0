"""Moves stacks and compose projects from Docker to Shoal, and back (`shoal migrate`).

Nothing is stored locally: `state_reader.py` reads both clusters into a `state.MigrationState`,
`prechecks.py` and `steps.py` decide from it without I/O, and `runner.py` does a step and reads
again. So a command that was killed goes on when it is repeated. `import_from_docker.py` takes over
a machine's images and volumes.
"""
