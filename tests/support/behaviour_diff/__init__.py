"""Plays scenarios of the cluster finder on two commits, and prints what has become worse.

    __main__.py      the command
    comparison.py    says what counts as worse
    search.py        compares many seeds, shrinks what it finds, and prints it
    checkout.py      gets the code of a commit, and starts a player on it
    play_server.py   the process of that player

See docs/development/scenarios.md.
"""
