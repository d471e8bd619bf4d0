"""Tests published ports and the host's firewall on a real kernel."""
