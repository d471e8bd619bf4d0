"""Deploys Compose projects on lab machines."""
