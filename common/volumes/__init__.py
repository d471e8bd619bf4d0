"""Rules about the data in volumes that the command, managers and nodes have in common."""
