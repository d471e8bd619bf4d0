"""Commands that show what happens in the cluster, and what is wrong."""
