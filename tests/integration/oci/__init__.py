"""Tests `shoal-runtime`, alone and under other container engines."""
