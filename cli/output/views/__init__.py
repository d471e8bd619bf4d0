"""Turns the API's answers into the lists and descriptions that commands print."""
