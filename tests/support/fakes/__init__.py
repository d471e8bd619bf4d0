"""Stand-ins for parts of Shoal, the kernel and outside services."""
