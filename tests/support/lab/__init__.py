"""Projects, clients and faults for clusters of lab machines."""
