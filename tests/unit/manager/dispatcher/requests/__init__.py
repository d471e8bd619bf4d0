"""Tests `manager.dispatcher.requests`."""
