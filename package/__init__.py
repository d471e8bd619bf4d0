"""Builds what users install: the Debian package, the wheel's console, and the man pages.

Start with `build_deb.py`. None of this is installed itself.
"""
