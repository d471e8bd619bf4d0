"""Tests `worker.images.tar`."""
