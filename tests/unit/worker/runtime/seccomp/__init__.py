"""Tests `worker.runtime.seccomp`."""
