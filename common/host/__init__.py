"""What the daemon and `shoal check` know about a host: its platform, programs, ports, firewall."""
