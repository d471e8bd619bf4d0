"""Creates cluster volumes, and attaches them to nodes through CSI plugins.

Start with `provisioner.py`. To publish a volume is CSI's term for making it available on a node.
"""
