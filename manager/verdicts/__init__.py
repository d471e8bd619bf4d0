"""Decides whether services run. Commands, deployments, restores and the diagnosis all ask here."""
