"""Commands for services, and for their secrets and configs."""
