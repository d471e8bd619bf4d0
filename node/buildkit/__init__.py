"""BuildKit's gRPC protocol, so that `docker buildx` can use Shoal's own builder.

Start with `controller.py`. A solve is one build. In a session, the daemon calls back to the client
for files, secrets and credentials.
"""
