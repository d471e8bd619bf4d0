"""Works out what each node needs, and sends it. Start with `assignments.py`."""
