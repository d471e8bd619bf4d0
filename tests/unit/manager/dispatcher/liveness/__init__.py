"""Tests `manager.dispatcher.liveness`."""
