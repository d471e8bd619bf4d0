"""Commands for the containers of one node."""
