"""The flags of `service create` and `service update`, in one module for each subject.

Start with `flag_builders.py`: a flag is a declaration of how it changes a spec. `spec.py` applies
them, without I/O.
"""
