"""Gives tasks the files of their Compose project.

Start with `project_hook.py`, which the agent calls. The rules for the files within a volume are in
`worker/volumes/project_files`.
"""
