"""Looks for ordinary workloads that fare worse with the guards for memory and disk than without.

Each case is played twice, each time on a new lab: with `resource_guards = false`, and then with the
guards on. Only what a user sees is compared.

case.py     a case, which is one line of text, and the meaning of its steps
draw.py     draws a case that fits the machines
stacks.py   the images and the compose files
app.py      the program of all tasks
site.py     the lab, as its users and visitors see it
play.py     plays the steps of a case
facts.py    what the judge gets to see
judge.py    the rules
runs.py     plays cases with the guards off and on, several at a time
"""
