"""Looks for ways in which a holder of a role reads or disturbs what is not in its stack.

`world.py` plants markers in the stack blog and on a lab machine. `draw.py` makes random requests
for the holders of the stack shop, who send them with `holder.py`. `runs.py` checks the promises.
In `shared_stack.py`, two roles with a common stack use the command.
"""
