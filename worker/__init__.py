"""Runs containers on one machine. It never imports `manager`.

Start with the package `agent` for tasks, and `engine` for containers. The engine uses `images`,
`network`, `volumes` and `runtime`.
"""
