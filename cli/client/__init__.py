"""The command's connection to a daemon: by a Unix socket, TCP with TLS, or ssh.

Start with `client.py`; `connection.py` speaks HTTP. Credentials are those for registries;
`terminal.py` carries the streams of `run`, `attach` and `exec`.
"""
