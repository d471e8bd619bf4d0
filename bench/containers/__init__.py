"""Measures the start, exec and memory of containers, compared with other engines and runtimes.

Start with `__main__.py`. `http.py` drives engines by Docker's API, `oci.py` runtimes by their
command line.
"""
