"""`shoal-runtime`: the runtime with runc's command line, for containerd and Podman.

Start with `cli.py`. A bundle is a directory with a config.json and a root file system.
"""
