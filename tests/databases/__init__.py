"""Real databases on lab machines: `make database-test`. Too slow for CI."""
