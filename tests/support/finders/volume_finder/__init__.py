"""Looks for sequences of commands and faults after which a task lacks acknowledged files.

draw.py      draws a sequence of steps, each of which is one line of text
user.py      carries out the steps, through the manager's API
remedies.py  follows the first remedy of `shoal why`, from its text
cluster.py   its machines in the simulated cluster (tests/support/cluster)
machines.py  reads their disks and containers; each copy of a volume is a set of writes
witness.py   tells the judge of each start, swap and removal
delays.py    lets hellos, reports and copies take time
judge.py     the promise, judged from the files and from what the user was told
runs.py      runs a sequence in virtual time, and shrinks one that fails
"""
