"""Looks for sequences in which a team's deployments destroy or change what nobody asked for.

It runs on a simulated cluster of one machine (tests/support/cluster), with real git. The
application's writes and `stack cp` are file operations in the volume's directory, and
`docker stack deploy` is its update of a service. There is no terminal, no build, and no crash.

draw.py       draws a sequence of steps, each of which is one line of text
project.py    the project: its compose files, and its first files
checkouts.py  the directories of ann, bob and CI, and who wrote each file in them
team.py       carries out the steps, and follows the flags that a refusal prints
production.py reads what the services see
facts.py      what the judges get to see
judge.py      the rules for a whole command, and for the data of services
files.py      the rules for files
stops.py      for what a command may stop
variables.py  the rules for variables
runs.py       runs a sequence, and shrinks one that fails
"""
