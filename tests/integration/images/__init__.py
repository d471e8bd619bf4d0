"""Builds, pulls and pushes images."""
