"""Commands for networks, routes and the certificates of routes."""
