"""A real program for the image's VOLUME: a shop with its orders in SQLite, LevelDB or memory."""
