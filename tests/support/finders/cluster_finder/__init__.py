"""Looks for broken guarantees in the whole life of a simulated cluster.

    shapes.py      draws the services of a project
    moves.py       the commands and faults, and the commands that are left out
    generator.py   makes a scenario from a seed
    requests.py    reads what a typed command asks for
    history.py     what a play has shown
    recorder.py    plays a scenario, and records its history
    judges/        one module for each guarantee
    shrinking.py   makes a failing scenario smaller

The judges know only the scenario's text and its history, so they also judge one that was shrunk or
written by hand. See docs/development/cluster-finder.md.
"""
