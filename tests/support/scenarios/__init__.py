"""Plays scenarios on the simulated cluster. See docs/development/scenarios.md.

    text_format.py   reads and writes the files
    images.py        the images that scenarios can use
    player.py        carries out the steps
    terminal.py      lets their commands overlap
    observer.py      watches the processes during a step
    outcome.py       what a step has done, and the lines that record it

`behaviour_diff` runs this package on the simulated cluster of older commits. So it imports nothing
of the product, and of the tests only `tests.support.cluster`.
"""
