"""Looks for operations that make a fault worse, on a simulated cluster of three managers.

An operation may wait for a fault, but what serves has to go on serving meanwhile.

    case.py      shapes of service, operations and faults, and a case as one line
    play.py      plays a case, and measures it
    wake_ups.py  finds work that the leader's loops have overlooked
    judge.py     compares a case with its parts, and lists what is unavoidable
"""
