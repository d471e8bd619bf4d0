"""Puts the same project through restarts, crashes and changes on Compose and on Shoal."""
