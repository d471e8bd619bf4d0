"""Runs real containers without a cluster. `make runtime-test` repeats this with runc and crun."""
