"""Plays scenarios on the simulated cluster. See docs/development/scenarios.md.

    text_format.py   reads and writes the files
    images.py        the images that scenarios can use
    player.py        carries out the steps
    observer.py      watches the processes during a step
    outcome.py       what a step has done, and the lines that record it

`behaviour_diff` runs this package on the simulated cluster of older commits. So it imports nothing
but `tests.support.cluster`, and no module of the product.
"""
