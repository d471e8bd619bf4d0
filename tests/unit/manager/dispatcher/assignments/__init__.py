"""Tests `manager.dispatcher.assignments`."""
