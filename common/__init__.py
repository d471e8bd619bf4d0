"""What managers, workers and the command share. It imports none of them.

Start with `errors.py` and the package `model`. Modules at this level import no subpackage. A
running shim of an earlier release may load `errors.py`, `release_versions.py` and `version.py`, so
they stay here.
"""
