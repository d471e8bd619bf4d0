"""The objects of the cluster and of the API, as immutable typed structures.

Start with `base.py`, then `service.py` and `task.py`. A spec is what the user asks for, a status
what is observed. One definition gives Docker's JSON and the stored form, so a field is never
renamed.
"""
