"""Encodings and transports: calls between nodes, MessagePack, protobuf and Docker's stream frames.

Start with `rpc.py`. The messages themselves are in `common.protocol`.
"""
