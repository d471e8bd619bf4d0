"""Looks for advice that is refused, does not end the trouble, or costs more than it says.

A case is one small stack with one or two troubles. Cases with the same trouble of a machine share
a lab.

case.py       a case, which is one line of text, and how a seed draws one
stack.py      the image and the compose file; app.sh and page.sh are its programs
machines.py   the lab, the troubles of its machines, and what a person does about them
site.py       one stack, as its owner and its visitors see it
troubles.py   causes the troubles of a stack
reading.py    finds the steps in what `why` or a failed command has printed
admin.py      the tired admin, who follows the first advice
judge.py      the rules for the end
kinds.py      the kinds of advice that the product has
runs.py       plays cases side by side
"""
