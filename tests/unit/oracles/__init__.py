"""Compares what Shoal does by itself with libraries that do the same. `make exact` tries more."""
