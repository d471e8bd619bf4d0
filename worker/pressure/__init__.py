"""Guards the memory and the disk of a node, so that a shortage harms only what has caused it."""
