"""Looks for sequences in which a team's deployments destroy or change what nobody asked for.

Real: the commands, git, the HTTP API with its roles, the store, the leader's loops, and the node's
code that puts project files into volumes and copies (`ProjectMounts`), on real directories.

Played: the connection, the dispatcher, the agent and the engine. No container runs, and nothing is
mounted. So the application's writes and `stack cp` are file operations in the volume's directory,
and `docker stack deploy` is its request to update a service. There is one node, no terminal, no
build, and no crash.

draw.py       draws a sequence of steps, each of which is one line of text
project.py    the project: its compose files, and its first files
checkouts.py  the directories of ann, bob and CI, and who wrote each file in them
team.py       carries out the steps, and follows the flags that a refusal prints
cluster.py    the API, the store and the leader's loops, in virtual time
node.py       the node: its tasks, volumes and copies
production.py reads what the services see
facts.py      what the judges get to see
judge.py      the rules for a whole command, and for the data of services
files.py      the rules for files
stops.py      for what a command may stop
variables.py  the rules for variables
runs.py       runs a sequence, and shrinks one that fails
"""
