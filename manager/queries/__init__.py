"""Queries of the store that the API, the control loops and the diagnosis share. They do no I/O."""
