"""Works out what each node needs. Start with `assignments.py`."""
