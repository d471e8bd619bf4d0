"""The commands, in one module for each group of `shoal --help`.

Start with `service.py`. A command turns its flags into a request (`cli.flags`), sends it
(`cli.daemon`), and prints the answer (`cli.output`).
"""
