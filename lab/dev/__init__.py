"""The trial cluster of `shoal dev`: a lab in a user namespace, with a way in and a way out.

Outside of the namespace, `requirements.py` checks the computer with `probe.py`, and `sandbox.py`
starts and ends rootlesskit. Inside, `supervisor.py` runs the machines and answers the command.
"""
