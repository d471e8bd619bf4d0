"""Looks for broken guarantees in the whole life of a simulated cluster.

    shapes.py      draws the services of a project
    moves.py       the commands and faults
    undrawn.py     the commands that are left out, and why
    generator.py   makes a scenario from a seed
    requests.py    reads what a typed command asks for
    history.py     what a play has shown
    recorder.py    plays a scenario, and records its history
    judges/        one module for each guarantee
    shrinking.py   makes a failing scenario smaller
    timeline.py    tells a history line by line
    kept.py        finds the scenarios that are tests, and their known faults
    wake_ups.py    finds work that the leader's loops have overlooked

The judges know only the scenario's text and its history, so they also judge one that was shrunk or
written by hand. See docs/development/cluster-finder.md.
"""
