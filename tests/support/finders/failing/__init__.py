"""Lets each system call of an operation fail in turn, on a real daemon: `make failing`.

Start at `trial.py`, which runs one case and says what must hold afterwards. A *case* is an
operation (`operations.py`), one of its *calls* and a *fault* (`calls.py`). `tracer.py` causes the
fault from outside, with ptrace. `inventory.py` lists what may leak.
"""
