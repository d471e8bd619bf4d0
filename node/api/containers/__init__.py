"""The API's requests for this node's containers.

Start with `containers.py`. The work is done by `worker.engine`.
"""
