"""Forms clusters, and takes them through changes and failures."""
