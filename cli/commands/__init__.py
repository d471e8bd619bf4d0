"""The commands, in one package for each subject.

Start with `services/service.py`. A command turns its flags into a request (`cli.flags`), sends it
(`cli.client`), and prints the answer (`cli.output`).
"""
