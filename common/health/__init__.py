"""Rules that tell when a task is up, from its health check, its ports or its CPU use.

The orchestrator and the agent both apply them. No module here does I/O.
"""
